"""The released base of structs that had been dataclasses."""

from typing import Any, ClassVar

import msgspec

from manor.compatibility.adapters import DataclassFields


class DataStruct(msgspec.Struct, frozen=True):
    """A frozen struct that `dataclasses.replace`, `asdict` and `fields` accept too."""

    __dataclass_fields__: ClassVar[Any] = DataclassFields()
