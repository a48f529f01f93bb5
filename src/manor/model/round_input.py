"""The input of a scheduling round, as manor's own code reads it. Custom schedulers get the document itself.

A leader has validated every report in its input. But an input may also be written by hand, or be replayed from
another release. So a value that does not fit its type counts as absent, and affects nothing around it.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Mapping
from typing import Any, TypeVar, cast, get_args, get_origin

import msgspec

from manor.model.reports import CONTAINER_FORMAT, STATE_FORMAT, NodeReport
from manor.volumes.operation import Progress

_T = TypeVar("_T")


class InputReport(NodeReport, frozen=True, kw_only=True):
    """A report in the input. A leader writes every field, so a missing one does not mean that the node is old."""

    id: str = ""
    hostname: str = ""
    at: int = 0
    state_format: int = STATE_FORMAT
    container_format: int = CONTAINER_FORMAT
    volume_operations: dict[str, Progress] | None = msgspec.field(default_factory=dict)
    boot_id: str = "unknown"


class InputNode(msgspec.Struct, frozen=True, kw_only=True):
    """A member of the cluster, with its last report if the leader has one."""

    id: str = ""
    state: str = ""
    address: str | None = None
    former_ids: tuple[str, ...] = ()
    report: InputReport | None = None


def salvage(value: object, into: type[_T]) -> _T:
    """Convert a document, leaving out the values that do not fit at any depth. A missing required field is zero.

    Raises msgspec.ValidationError if nothing of it fits.
    """
    try:
        return msgspec.convert(value, into, strict=False)
    except msgspec.ValidationError:
        if not isinstance(value, Mapping):
            raise
        for kind in (into,) if get_origin(into) in (None, dict) else get_args(into):
            if get_origin(kind) is dict:
                return cast("_T", _salvage_items(value, dict.fromkeys(value, get_args(kind)[1])))
            if hasattr(kind, "__struct_fields__"):
                types, zeros = _describe_fields(kind)
                return msgspec.convert(zeros | _salvage_items(value, types), into)
        raise


def _salvage_items(document: Mapping[str, object], types: Mapping[str, Any]) -> dict[str, object]:
    items = {}
    for key, value in document.items():
        if key in types:
            with contextlib.suppress(msgspec.ValidationError):
                items[key] = salvage(value, types[key])
    return items


@functools.cache
def _describe_fields(struct: Any) -> tuple[dict[str, Any], dict[str, object]]:
    """Return the type of each field, and a zero for each required scalar."""
    fields = msgspec.structs.fields(struct)
    scalars = (field for field in fields if field.required and field.type in (str, int, bool))
    return {field.encode_name: field.type for field in fields}, {field.encode_name: field.type() for field in scalars}
