"""Adapt a freshly imported module to released callers: old keywords, old forms of arguments, and removed members.

An adapter passes a current call on unchanged, because in an outside program manor's own calls reach it too.
Converters and retired members are imported at their first use, since they often import the module that is adapted.
"""

from __future__ import annotations

import functools
import warnings
from collections.abc import Callable, Iterator, Mapping
from types import FunctionType, ModuleType
from typing import Any

from manor.compatibility.changes import Changes, changes_of, load


def adapt(module: ModuleType) -> None:
    """Apply the entries of a module's table to it, in place."""
    path = module.__name__.removeprefix("manor.")
    changes = changes_of(path)
    for name, value in list(vars(module).items()):
        if name.startswith("_") or not isinstance(value, FunctionType | type) or value.__module__ != module.__name__:
            continue
        place = f"{path}:{name}"
        if isinstance(value, type):
            setattr(module, name, _adapted_class(value, place, changes))
        else:
            setattr(module, name, _adapted_function(value, place, changes))


def _adapted_class(current: Any, place: str, changes: Changes) -> Any:
    for name, member in list(vars(current).items()):
        function = member.__func__ if isinstance(member, classmethod | staticmethod) else member
        if not isinstance(function, FunctionType) or (name.startswith("_") and name != "__init__"):
            continue
        adapted = _adapted_function(function, place if name == "__init__" else f"{place}.{name}", changes)
        if adapted is not function:
            setattr(current, name, adapted if function is member else type(member)(adapted))
    for member_place, retired in changes.members.items():
        owner, _, name = member_place.rpartition(".")
        if owner == place:
            setattr(current, name, _RetiredMember(member_place, retired))
    for old, new in changes.attributes.get(place, {}).items():
        setattr(current, old, _RenamedAttribute(f"{place}.{old}", new))
    if place in changes.dataclasses:
        current.__dataclass_fields__ = DataclassFields()
    if hasattr(current, "__struct_fields__") and (place in changes.forms or place in changes.defaults):
        return _converting_struct(current, place, changes.forms.get(place, {}), changes.defaults.get(place, {}))
    return current


def _adapted_function(function: FunctionType, place: str, changes: Changes) -> Callable[..., Any]:
    code = function.__code__
    positional = code.co_varnames[: code.co_argcount]
    parameters = code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
    renames = {old: new for old, new in _renames_at(place, changes) if new in parameters and old not in parameters}
    fields = {old: new for old, new in changes.attributes.get(place, {}).items() if new in parameters}
    renames |= fields
    forms = changes.forms.get(place, {})
    defaults = changes.defaults.get(place, {})
    if not (renames or forms or defaults):
        return function

    @functools.wraps(function)
    def call(*given: Any, **keywords: Any) -> Any:
        for old, new in renames.items():
            # `dataclasses.replace` also passes a field's previous value, under its new name.
            if old in keywords and (new not in keywords or function.__name__ == "__init__"):
                _warn(f"manor.{place}: the keyword `{old}` is deprecated; use `{new}`")
                keywords[new] = keywords.pop(old)
        arguments = list(given)
        for name, converter in forms.items():
            if name in keywords:
                keywords[name] = _converted(keywords[name], converter, place, name)
            elif name in positional[: len(arguments)]:
                index = positional.index(name)
                arguments[index] = _converted(arguments[index], converter, place, name)
        for name in defaults.keys() - {*keywords, *positional[: len(arguments)]}:
            keywords[name] = load(defaults[name])()
        return function(*arguments, **keywords)

    vars(call)["renamed_keywords"] = renames
    return call


def _renames_at(place: str, changes: Changes) -> Iterator[tuple[str, str]]:
    for scope, renames in changes.keywords.items():
        if place == scope or place.startswith((f"{scope}.", f"{scope}:")):
            yield from renames.items()


def _converting_struct(current: Any, place: str, forms: Mapping[str, str], defaults: Mapping[str, str]) -> Any:
    """Return a subclass that converts its fields. msgspec fixes a struct's constructor when the class is defined."""
    from msgspec import field
    from msgspec.structs import force_setattr

    def convert_fields(self: Any) -> None:
        for name, converter in forms.items():
            force_setattr(self, name, _converted(getattr(self, name), converter, place, name))
        if hasattr(current, "__post_init__"):
            current.__post_init__(self)

    def default_of(name: str) -> Any:
        return field(default_factory=lambda: load(defaults[name])())

    members = {"__post_init__": convert_fields, "__module__": current.__module__, "__doc__": current.__doc__}
    members |= {name: default_of(name) for name in defaults}
    members["__annotations__"] = {name: current.__annotations__[name] for name in defaults}
    return type(current)(current.__name__, (current,), members, kw_only=not current.__match_args__)


def _converted(value: object, converter: str, place: str, name: str) -> object:
    current = load(converter)(value)
    if current is not value:
        old_type = type(value).__name__
        _warn(f"manor.{place}: this {old_type} as `{name}` is deprecated; pass its annotated type", stacklevel=4)
    return current


def _warn(text: str, stacklevel: int = 3) -> None:
    warnings.warn(text, DeprecationWarning, stacklevel=stacklevel)


class _RetiredMember:
    """Stands on a class for a method or property that is now in `retired/`."""

    def __init__(self, place: str, retired: str) -> None:
        self._place = place
        self._name = place.rpartition(".")[2]
        self._retired = retired

    def __get__(self, instance: object, owner: type) -> Any:
        if self._name in getattr(instance, "__dict__", ()):
            return vars(instance)[self._name]
        if instance is not None:
            _warn(f"manor.{self._place} is deprecated")
        return load(self._retired).__get__(instance, owner)

    def __set__(self, instance: object, value: object) -> None:
        """Call a property's setter. Any other member is shadowed, as a method would be."""
        retired = load(self._retired)
        if isinstance(retired, property) and retired.fset is not None:
            retired.fset(instance, value)
        else:
            instance.__dict__[self._name] = value

    def __delete__(self, instance: object) -> None:
        del instance.__dict__[self._name]


class _RenamedAttribute:
    """Stands on a class under an attribute's old name, and reads and writes the new one."""

    def __init__(self, place: str, new: str) -> None:
        self._new = new
        self._warning = f"manor.{place} is deprecated; use `{new}`"

    def __get__(self, instance: object, owner: type) -> Any:
        if instance is None:
            return getattr(owner, self._new)
        _warn(self._warning)
        return getattr(instance, self._new)

    def __set__(self, instance: object, value: object) -> None:
        _warn(self._warning)
        setattr(instance, self._new, value)


class DataclassFields:
    """Describes a struct's fields as `dataclasses` expects them, when it asks."""

    def __get__(self, instance: object, owner: Any) -> dict[str, Any]:
        import dataclasses

        twin = dataclasses.make_dataclass(owner.__name__, owner.__struct_fields__)
        return {field.name: field for field in dataclasses.fields(twin)}
