"""Start and end a program in less time or memory."""

from __future__ import annotations

import atexit
import contextlib
import gc
import importlib
import importlib.util
import os
import sys
from collections.abc import Callable, Iterator

# Imports, and the files of an image, are many objects that the collector would otherwise often rescan.
_GC_THRESHOLD = 500_000


@contextlib.contextmanager
def importing() -> Iterator[None]:
    """Keep the garbage collector away from what the block creates. Imports make many objects and no garbage."""
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()


class QuickExit:
    """Ends the process after its threads and exit handlers, without taking its modules apart. Create it first."""

    def __init__(self) -> None:
        self.status: int | None = None  # None: Python exits as usual
        atexit.register(self._exit)

    def _exit(self) -> None:
        with contextlib.suppress(OSError, ValueError):  # Python reports that
            for stream in filter(None, (sys.stdout, sys.stderr)):
                stream.flush()
            if self.status is not None:
                os._exit(self.status)


def run_command(function: Callable[[], int], *, collects_rarely: bool = True) -> int:
    """Call a program's main function, which has yet to import msgspec, and make the exit quick."""
    quick_exit = QuickExit()
    if collects_rarely:
        gc.set_threshold(_GC_THRESHOLD)
    preload_msgspec()
    quick_exit.status = function()
    return quick_exit.status


def defer_imports() -> None:
    """Let each later `import` wait until its name is used, if this Python can.

    That does not suit a process that changes its root directory, or that imports ahead of time on purpose.
    """
    if sys.version_info >= (3, 15):
        sys.set_lazy_imports("all")


def preload_http_client() -> None:
    """Import aiohttp without its two copies of the CA bundle. An https request then needs its own context.

    Call before any thread starts.
    """
    import_with_environment("aiohttp", {"SSL_CERT_FILE": os.devnull})


def preload_msgspec() -> None:
    """Import msgspec without typing_extensions, and so without inspect. `typing` has all that it takes from there."""
    import_without("msgspec", "typing_extensions")


def import_without(module: str, optional: str) -> None:
    """Import a module as if its optional dependency were missing. Other code can still import that afterwards.

    Call before any thread starts.
    """
    sys.modules.setdefault(optional, None)  # type: ignore[arg-type]
    try:
        importlib.import_module(module)
    finally:
        if sys.modules.get(optional) is None:
            del sys.modules[optional]


def defer_package_init(name: str) -> None:
    """Let a package's modules be imported without its `__init__`, which runs once one of its own names is used."""
    if name in sys.modules or (spec := importlib.util.find_spec(name)) is None or (loader := spec.loader) is None:
        return
    package = importlib.util.module_from_spec(spec)

    def resolve(attribute: str) -> object:
        # `from package import module` first looks for an attribute.
        if importlib.util.find_spec(f"{name}.{attribute}") is not None:
            return importlib.import_module(f"{name}.{attribute}")
        loader.exec_module(package)
        vars(package).pop("__getattr__", None)
        return getattr(package, attribute)

    vars(package)["__getattr__"] = resolve
    sys.modules[name] = package


def import_with_environment(module: str, environment: dict[str, str]) -> None:
    saved = {name: os.environ[name] for name in environment if name in os.environ}
    os.environ.update(environment)
    importlib.import_module(module)
    for name in environment:
        del os.environ[name]
    os.environ.update(saved)
