"""The released base of structs that had been dataclasses."""

from typing import Any, ClassVar

import msgspec

from manor.compatibility.adapters import DataclassFields


class _DataStructType(msgspec.StructMeta):
    """Counts the structs in the tables' `dataclasses` as subclasses, which they were."""

    def __subclasscheck__(cls, subclass: type) -> bool:
        if cls is DataStruct:
            return issubclass(subclass, msgspec.Struct) and hasattr(subclass, "__dataclass_fields__")
        return super().__subclasscheck__(subclass)

    def __instancecheck__(cls, instance: object) -> bool:
        return issubclass(type(instance), cls)


class DataStruct(msgspec.Struct, frozen=True, metaclass=_DataStructType):
    """A frozen struct that `dataclasses.replace`, `asdict` and `fields` accept too."""

    __dataclass_fields__: ClassVar[Any] = DataclassFields()
