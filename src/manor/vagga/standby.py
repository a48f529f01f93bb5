"""A vagga process that loads its build code while its caller is still working out what to build.

It is forked, so the libraries and modules that both need are imported once. It then reads its directory, environment
and arguments from stdin, or exits if there are none.
"""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from importlib import import_module
from typing import Final, NoReturn

from manor.host.kernel.startup import importing
from manor.vagga.build_stamp import is_probably_current

SHARED_MODULES: Final = (
    "secrets",
    "socket",
    "manor.config.loader",
    "manor.config.program_errors",
    "manor.host.container.plan",
    "manor.image_delivery.layers",
    "manor.host.kernel.id_map",
    "manor.vagga.builder_choice",
    "manor.vagga.image_store.file_index",
    "manor.vagga.inputs.dockerfile_syntax",
    "manor.vagga.inputs.dockerignore",
    "manor.vagga.inputs.image_digests",
    "manor.vagga.inputs.path_rules",
    "manor.vagga.steps.image_config",
)
BUILD_MODULES: Final = ("manor.vagga.cli.main", "manor.vagga.cli.builtin_commands", "manor.vagga.build.build_order")

_waiting: list[subprocess.Popen[str]] = []


@contextlib.contextmanager
def standing_by() -> Iterator[None]:
    """Start the process, and kill it after the block unless `run_in_standby` has taken it.

    None starts if the images seem to be up to date. Call before any thread starts.
    """
    if is_probably_current():
        yield
        return
    with importing():
        for module in SHARED_MODULES:
            import_module(module)
    pipe = subprocess.PIPE
    process = subprocess.Popen(
        [sys.executable], preexec_fn=_run_forked, restore_signals=False,
        stdin=pipe, stdout=pipe, stderr=pipe, text=True, errors="replace",
    )  # fmt: skip
    _waiting.append(process)
    try:
        yield
    finally:
        if _waiting:
            with _waiting.pop() as process:
                process.kill()


def run_in_standby(directory: os.PathLike[str], arguments: Sequence[str]) -> subprocess.Popen[str] | None:
    """Return the process, if one was waiting. The caller reads its output and waits for it."""
    if not _waiting:
        return None
    process = _waiting.pop()
    assert process.stdin is not None
    with contextlib.suppress(BrokenPipeError), process.stdin as pipe:  # its stderr says why it has exited
        json.dump([os.fspath(directory), dict(os.environ), list(arguments)], pipe)
    process.stdin = None  # `communicate` would flush it
    return process


def _run_forked() -> NoReturn:
    """Run `main` in place of the exec. Closing the inherited descriptors lets `Popen` return, as an exec would."""
    status = 1
    try:
        os.closerange(3, max(map(int, os.listdir("/proc/self/fd"))) + 1)
        sys.stdin = open(0, closefd=False)  # noqa: SIM115  # the caller's may be closed
        sys.stdout = open(1, "w", buffering=1, closefd=False)  # noqa: SIM115
        sys.stderr = open(2, "w", buffering=1, errors="backslashreplace", closefd=False)  # noqa: SIM115
        status = main()
    except Exception:
        sys.excepthook(*sys.exc_info())
    finally:
        os._exit(status)


def main() -> int:
    with importing():
        from manor.vagga.entry import main as run_vagga

        for module in BUILD_MODULES:
            import_module(module)
    if not (text := sys.stdin.read()):
        return 0
    directory, environ, sys.argv[1:] = json.loads(text)
    os.chdir(directory)
    os.environ.clear()
    os.environ.update(environ)
    return run_vagga()


if __name__ == "__main__":
    sys.exit(main())
