"""A base for structs that were released as dataclasses. A struct is much quicker to define, which speeds up imports."""

from __future__ import annotations

import dataclasses
from typing import Any, ClassVar

import msgspec


class _DataclassFields:
    """Describes a struct's fields as `dataclasses` expects them, when it asks."""

    def __get__(self, instance: object, owner: type[msgspec.Struct]) -> dict[str, dataclasses.Field[Any]]:
        twin = dataclasses.make_dataclass(owner.__name__, owner.__struct_fields__)
        return {field.name: field for field in dataclasses.fields(twin)}


class DataStruct(msgspec.Struct, frozen=True):
    """A frozen struct that `dataclasses.replace`, `asdict` and `fields` accept too."""

    __dataclass_fields__: ClassVar[Any] = _DataclassFields()
