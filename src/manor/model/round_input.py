"""The input of a scheduling round, as the leader writes and the built-in scheduler reads it. Custom ones get its JSON.

A leader has validated every report in its input. But an input may also be written by hand, or be replayed from
another release. So a value that does not fit its type counts as absent, and affects nothing around it.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Mapping
from typing import Any, TypeVar, cast, get_args, get_origin

import msgspec
from msgspec import UNSET, UnsetType

from manor.model.reports import InputReport
from manor.model.role_state import Parent

_T = TypeVar("_T")


class InputNode(msgspec.Struct, frozen=True, kw_only=True):
    """A member of the cluster, with its last report if this node has one. `responses.NodeInfo` explains the fields."""

    id: str = ""
    name: str = ""
    address: str | None = None
    is_self: bool = msgspec.field(name="self", default=False)
    state: str = "unknown"
    silence_ms: int | None = None
    errors: int = 0
    report: InputReport | None = None
    former_ids: list[str] | UnsetType = UNSET
    ambiguous: bool | UnsetType = UNSET


class ParentInfo(msgspec.Struct, frozen=True, kw_only=True):
    hash: str
    timestamp: int
    origin: str = ""
    epoch: int = 0
    host: str | None = None
    restored: bool | UnsetType = UNSET


class InputPartition(msgspec.Struct, frozen=True, kw_only=True):
    """How much of the cluster the leader reaches. Only a handwritten input leaves a field out."""

    total: int | None = None
    responsive: int | None = None
    majority: bool
    minority_allowed: bool | None = None


class SkippedFile(msgspec.Struct, frozen=True):
    path: str
    message: str


class RoundInput(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that a round may depend on.

    Schedules, actions and releases stay documents here. Each is decoded where its error affects only one role.
    """

    now: int
    current_host: str = ""
    current_id: str = ""
    cluster: str = ""
    epoch: int = 0
    round: int = 0
    parents: list[Any] = []
    parent_info: list[ParentInfo] = []
    actions: dict[str, Any] = {}
    runtime: dict[str, Any] = {}
    roles_from_releases: bool = False
    runtime_errors: list[SkippedFile] = []
    nodes: dict[str, InputNode]
    metrics: dict[str, Any] = {}
    metrics_errors: dict[str, str] = {}
    partition: InputPartition

    # Where the volumes are now, if the parent is a restored schedule.
    volume_state: dict[str, Any] | UnsetType = UNSET
    outsiders: dict[str, str] | UnsetType = UNSET
    given_up: list[str] | UnsetType = UNSET

    def sorted_parents(self) -> list[Parent]:
        """Return the `parents` with their `parent_info`, newest first."""
        epochs = (info.epoch for info in self.parent_info)
        latest = 0 if self.partition.minority_allowed else max(epochs, default=0)
        pairs = zip(self.parents, self.parent_info, strict=False)
        parents = [Parent(info.hash, info.timestamp, data, superseded=info.epoch < latest) for data, info in pairs]
        return sorted(parents, key=lambda parent: (-parent.timestamp, parent.hash))


def salvage(value: object, into: type[_T]) -> _T:
    """Convert a document, leaving out the values that do not fit at any depth. A missing required field is zero.

    Raises msgspec.ValidationError if nothing of it fits.
    """
    try:
        return msgspec.convert(value, into, strict=False)
    except msgspec.ValidationError:
        if into in (int, str) and isinstance(value, int | float):
            return cast("_T", int(value) if into is int else str(value))
        if get_origin(into) is list and isinstance(value, list):
            return cast("_T", [salvage(item, get_args(into)[0]) for item in value])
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
