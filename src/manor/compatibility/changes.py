"""The kinds of change that a released program must not notice."""

from __future__ import annotations

import functools
from collections.abc import Mapping, Sequence
from importlib import import_module
from typing import Any, NamedTuple


class Changes(NamedTuple):
    """What has changed in one package. All paths are relative to `manor`.

    A function whose result has another type gets a new name, and its old name leads to `retired/`.
    """

    # An old module or package, and the current one. A package's entry covers the modules that have none of their own.
    modules: Mapping[str, str] = {}

    # "current.module:OldName", and either "NewName" in the same module or "other.module:NewName".
    # "old.module:Name" is for a name that meant something else before its module moved.
    names: Mapping[str, str] = {}

    # "module:function" or "module:Class.method", and its renamed parameters as {"old": "new"}.
    # A module or package stands for all of its public functions and methods that have the new parameter.
    keywords: Mapping[str, Mapping[str, str]] = {}

    # "module:function", "module:Class.method" or "module:Class", and {"parameter": "module:converter"}.
    # The converter takes an argument in any released form, and returns one of the current type as the same object.
    forms: Mapping[str, Mapping[str, str]] = {}

    # "module:Class", and {"field": "module:factory"} for the released default of a field whose type has changed.
    defaults: Mapping[str, Mapping[str, str]] = {}

    # "module:Class.removed_member", and the function, property or classmethod object in `retired/` that replaces it.
    members: Mapping[str, str] = {}

    # "module:Class", and its renamed methods, properties and dataclass fields as {"old": "new"}.
    # A struct's field cannot be renamed, because `msgspec.structs.replace` would not know the old name.
    attributes: Mapping[str, Mapping[str, str]] = {}

    # The structs that were released as dataclasses, as "module:Class".
    dataclasses: Sequence[str] = ()


@functools.cache
def _changes_of_package(package: str) -> Changes:
    table = f"manor.compatibility.tables.{package}"
    try:
        changes: Changes = import_module(table).CHANGES
    except ModuleNotFoundError as error:
        if error.name != table:
            raise
        return Changes()
    return changes


def changes_of(module: str) -> Changes:
    """Return the table that covers a module."""
    if module.startswith("compatibility.tables"):
        return Changes()
    return _changes_of_package(module.partition(".")[0])


def load(place: str) -> Any:
    """Return the object at "module:name" or "module:Class.name"."""
    module, _, name = place.partition(":")
    return functools.reduce(getattr, name.split("."), import_module(f"manor.{module}"))
