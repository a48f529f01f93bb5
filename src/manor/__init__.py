"""manor: build, run, monitor and schedule services on machines you own.

Four tools, each useful alone: vagga builds images, lithos supervises containers, cantal collects metrics, verwalter
schedules. `docs/internals/architecture.md` describes the packages.

This module installs the import hook through which `compatibility/` keeps released programs working. It runs at every
start of vagga, so it imports only what the interpreter has loaded already.
"""

from __future__ import annotations

import sys

if sys.platform == "win32":
    sys.exit("manor does not run on Windows itself; run `wsl --install`, and install manor in WSL")

import posix
from _frozen_importlib_external import PathFinder, SourceFileLoader, spec_from_file_location

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence
    from importlib.machinery import ModuleSpec
    from types import ModuleType

VERSION = "1.1.0"

_PROGRAMS = (
    "manor vagga cantal cantal-agent verwalter verwalter-render verwalter-ctl "
    "lithos_tree lithos_check lithos_switch lithos_cmd lithos_ps lithos_clean"
)

# All that the launchers of manor, pip and uv refer to, apart from manor's modules.
_LAUNCHER_NAMES = (
    "__name__ sys argv exit path insert re sub endswith removesuffix "
    "importing preload_msgspec main cantal verwalter_ctl"
)


def _is_own_program() -> bool:
    """Return whether this process is one of manor's commands, or runs one of its modules as a program."""
    program = sys.argv[0] if sys.argv else ""
    if program == "-m":
        return sys.orig_argv[-len(sys.argv)].startswith("manor.")
    if program.rpartition("/")[2] in _PROGRAMS.split():
        return _is_launcher()
    return program.startswith(f"{__path__[0]}/")


def _is_launcher() -> bool:
    """Return whether the main script only calls an entry point. A user's script may have a command's name too."""
    frame = sys._getframe()
    while frame.f_back is not None:
        frame = frame.f_back
    script = frame.f_code
    defines_functions = any(isinstance(constant, type(script)) for constant in script.co_consts)
    other_names = set(script.co_names).difference(_LAUNCHER_NAMES.split())
    return not defines_functions and all(name.startswith("manor.") for name in other_names)


def admit_outside_code() -> None:
    """Accept released calls from now on. One of manor's own programs calls this before it runs a user's Python code."""
    if not _Loader.adapts:
        loaded = [module for name, module in sys.modules.items() if name.startswith("manor.")]
        _Loader.adapts = True
        for module in loaded:
            _adapt(module)


def _adapt(module: ModuleType) -> None:
    name = module.__name__
    if name.startswith("manor.compatibility.retired.") or not name.startswith("manor.compatibility"):
        from manor.compatibility.adapters import adapt

        adapt(module)


class _Loader(SourceFileLoader):
    """Gives each module a `__getattr__` (PEP 562) that resolves its deprecated names.

    In an outside program, it also adapts the module to released calls.
    """

    adapts = not _is_own_program()

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        if self.adapts:
            _adapt(module)

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        def resolve(name: str) -> object:
            # `from package import module` first looks for an attribute, which must not load the alias table.
            if name.startswith("_") or _source_of(name, spec.submodule_search_locations):
                raise AttributeError(f"module {spec.name!r} has no attribute {name!r}")
            from manor.compatibility.imports import resolve_name

            return resolve_name(spec.name, name)

        module = type(sys)(spec.name)
        vars(module)["__getattr__"] = resolve
        return module


def _source_of(name: str, package_path: Sequence[str] | None) -> str | None:
    """Return the file of a package's module, if it has one of that name."""
    if not package_path or not name.islower():  # the file system may ignore case
        return None
    source = f"{package_path[0]}/{name}.py"
    return source if posix.access(source, posix.F_OK) else None


class _Finder:
    """Finds manor's modules as Python does, and falls back to the alias table."""

    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if not name.startswith("manor."):
            return None
        if source := _source_of(name.rpartition(".")[2], path):  # with fewer system calls than Python needs
            return spec_from_file_location(name, source, loader=_Loader(name, source))
        spec = PathFinder.find_spec(name, path, target)
        if spec is None or spec.origin is None:  # no origin: a directory in which only __pycache__ is left
            from manor.compatibility.imports import find_moved_module

            return find_moved_module(name) or spec
        if type(spec.loader) is SourceFileLoader:
            spec.loader = _Loader(name, spec.origin)
        return spec


sys.meta_path.insert(0, _Finder)

if sys.platform != "linux":
    from manor.kernel.platforms import exit_if_linux_only

    exit_if_linux_only(sys.argv)
elif not vars(posix).keys() >= {"memfd_create", "pidfd_open", "P_PIDFD"}:
    from manor.kernel.polyfills import install

    install()
