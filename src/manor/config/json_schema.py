"""Describe the loader's types as JSON Schema, for editors.

msgspec's generator knows neither the loader's key names nor its parsed values. A schema checks the shape; ranges and
the rules between keys stay with the loader.
"""

from __future__ import annotations

from types import NoneType, UnionType
from typing import Annotated, Any, Final, Literal, Union, get_args, get_origin

import msgspec

from manor.config.units import Parse, ParseIn

_Schema = dict[str, Any]

_VARIABLE: Final = {"type": "string", "pattern": r"\$"}
# Any scalar may be quoted, or come from a variable.
_SCALARS: Final[dict[object, _Schema]] = {
    NoneType: {"type": "null"},
    str: {"type": ["string", "number"]},
    int: {"type": ["integer", "string"], "pattern": r"[$0-9]"},
    float: {"type": ["number", "string"], "pattern": r"[$0-9]"},
    bool: {"type": ["boolean", "string"], "pattern": r"\$|^[TtFfYyNnOo]"},
}


def schema_of(kind: Any) -> _Schema:
    """A string among the annotations of a type is its description."""
    origin = get_origin(kind)
    arguments = get_args(kind)
    if origin is Annotated:
        is_parsed = any(isinstance(note, Parse | ParseIn) for note in arguments)
        description = " ".join(note for note in arguments if isinstance(note, str))
        return schema_of(str if is_parsed else arguments[0]) | ({"description": description} if description else {})
    if origin in (Union, UnionType):
        return {"anyOf": list(map(schema_of, arguments))}
    if origin is Literal:
        return {"anyOf": [{"enum": list(arguments)}, _VARIABLE]}
    if origin in (list, tuple):
        return {"type": "array", "items": schema_of(arguments[0])}
    if origin is dict:
        return {"type": "object", "additionalProperties": schema_of(arguments[1])}
    if kind in _SCALARS:
        return dict(_SCALARS[kind])
    fields = {field.encode_name.replace("_", "-"): field for field in msgspec.structs.fields(kind)}
    return {
        "type": "object",
        "properties": {key: schema_of(field.type) for key, field in fields.items()},
        "required": [key for key, field in fields.items() if field.required],
        "additionalProperties": False,
    }
