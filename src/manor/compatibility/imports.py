"""Serve the deprecated import paths and names of the tables, each with a `DeprecationWarning`."""

from __future__ import annotations

import warnings
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType

from manor.compatibility.changes import changes_of


def _replacement_of(module: str, name: str) -> str | None:
    path = module.removeprefix("manor.")
    return changes_of(path).names.get(f"{path}:{name}")


def resolve_name(module: str, name: str, stacklevel: int = 3) -> object:
    """Return the object that replaced `module.name`, or raise AttributeError."""
    replacement = _replacement_of(module, name)
    if replacement is None:
        raise AttributeError(f"module {module!r} has no attribute {name!r}")
    other, _, new_name = replacement.rpartition(":")
    home = f"manor.{other}" if other else module
    warnings.warn(f"{module}.{name} is deprecated; use {home}.{new_name}", DeprecationWarning, stacklevel=stacklevel)
    return getattr(import_module(home), new_name)


def find_moved_module(name: str) -> ModuleSpec | None:
    """Return a spec that forwards an old module path to the current one, or None if there is none."""
    from importlib.util import find_spec

    old = prefix = name.removeprefix("manor.")
    modules = changes_of(old).modules
    while prefix and prefix not in modules:
        prefix = prefix.rpartition(".")[0]
    target = find_spec(f"manor.{modules[prefix]}{old.removeprefix(prefix)}") if prefix else None
    if target is None:
        return None
    is_package = target.submodule_search_locations is not None
    has_moved_again = isinstance(target.loader, _ForwardingLoader)
    # Not an importlib.abc.Loader, which is slow to import.
    loader = target.loader if has_moved_again else _ForwardingLoader(target.name)
    return ModuleSpec(name, loader, origin=target.origin, is_package=is_package)  # type: ignore[arg-type]


class _ForwardingLoader:
    """Loads an old path as a view of the current module, so that its classes and state exist only once."""

    def __init__(self, target: str) -> None:
        self._target = target

    def create_module(self, spec: ModuleSpec) -> None:
        warnings.warn(f"{spec.name} is deprecated; use {self._target}", DeprecationWarning, stacklevel=2)

    def exec_module(self, module: ModuleType) -> None:
        target = import_module(self._target)
        replaced: dict[str, object] = {}  # a patch takes a forwarded name for inherited, and deletes it when it ends

        class Forwarded(ModuleType):
            def __getattr__(self, name: str) -> object:
                if _replacement_of(self.__name__, name):
                    return resolve_name(self.__name__, name)
                if name in vars(target):
                    return vars(target)[name]
                if name == "__all__":
                    return [public for public in vars(target) if not public.startswith("_")]
                return resolve_name(target.__name__, name)

            def __setattr__(self, name: str, value: object) -> None:
                is_submodule = isinstance(value, ModuleType) and value.__name__ == f"{self.__name__}.{name}"
                holder = self if is_submodule or name.startswith("__") else target
                if holder is target and name in vars(target):
                    replaced.setdefault(name, vars(target)[name])
                vars(holder)[name] = value

            def __delattr__(self, name: str) -> None:
                if name in replaced:
                    setattr(target, name, replaced.pop(name))
                else:
                    delattr(target, name)

            def __dir__(self) -> list[str]:
                return dir(target)

        module.__class__ = Forwarded

    def get_code(self, name: str) -> CodeType:
        """Support `python -m OLD.PATH`: a daemon starts its workers that way until an upgrade restarts it."""
        source = f"import runpy; runpy.run_module({self._target!r}, run_name='__main__', alter_sys=True)"
        return compile(source, f"<{name}>", "exec")
