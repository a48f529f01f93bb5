"""Move the times in a round's parents to the leader's present clock. No I/O.

So a step of the clock neither ends nor prolongs a deadline, a lease or a pause, and no scheduling rule deals with one.
The state counts the steps in `clock_shift_ms`, by which schedules from before and after a step are aligned.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from manor.host.kernel.clock import STEP_MIN_MS
from manor.model.network.service_map import Backend, MovedPort, Pause, ServiceMap
from manor.model.role_state import (
    ClusterState,
    Cron,
    Rebalancing,
    RoleState,
    Scaling,
    read_role_state,
    store_role_state,
)
from manor.model.schedule import Envelope, found_at
from manor.model.schedule_parts import Schedule
from manor.model.verdict import Verdict
from manor.model.volumes.pin import OffSiteBackup, RestorePoint, VolumePin

_CLUSTER: Final = "_cluster"
# A job waits out a smaller clock step, so that no time is due twice.
_CRON_STEP_MIN_MS: Final = 60_000

# A field holds times if its name is `ts` or ends in `_ts`. These two tables have the exceptions.
_OTHER_TIMES: Final[Mapping[type, tuple[str, ...]]] = {
    ClusterState: ("died", "released"),
    RoleState: ("auto_update",),
    Rebalancing: ("not_before",),
    Scaling: ("low_since",),
    Verdict: ("since", "until"),
    Backend: ("draining",),
    MovedPort: ("ended_at",),
    Pause: ("since",),
}
_NEVER_MOVED: Final[Mapping[type, tuple[str, ...]]] = {
    # A pin's times serve as generations, and the other two identify a backup.
    VolumePin: ("ts", "created_ts"),
    RestorePoint: ("backup_ts",),
    OffSiteBackup: ("ts",),
}


def on_present_clock(
    parents: Sequence[Envelope], known: Envelope | None, step_ms: int, wall_ms: int, *, has_role_state: bool
) -> tuple[Envelope, ...]:
    """Return the parents as they would be if the clock had always been as it is now. Their hashes stay.

    The latest leader's schedule sets the clock for the others. None is moved beyond `wall_ms`, and one from the
    future counts as just made.

    Args:
        known: this node's last schedule.
        step_ms: by how much this node has seen its clock step since that was made.
        has_role_state: the built-in scheduler has written `state`. A custom one's is left alone.
    """
    if not parents:
        return ()
    reference = max(filter(None, (known, *parents)), key=lambda envelope: envelope.epoch)
    total_ms = _shift_of(reference) + _limited(reference, step_ms if reference is known else 0, wall_ms)
    steps = (_limited(parent, total_ms - _shift_of(parent), wall_ms) for parent in parents)
    return tuple(
        _moved_schedule(parent, by_ms, has_role_state=has_role_state) if by_ms else parent
        for parent, by_ms in zip(parents, steps, strict=True)
    )


def _shift_of(envelope: Envelope) -> int:
    shift_ms = found_at(envelope.data, "state", _CLUSTER, "clock_shift_ms")
    return shift_ms if isinstance(shift_ms, int) else 0


def _limited(envelope: Envelope, by_ms: int, wall_ms: int) -> int:
    age_ms = wall_ms - envelope.timestamp
    return age_ms if by_ms - age_ms >= STEP_MIN_MS else by_ms


def _moved_schedule(envelope: Envelope, by_ms: int, *, has_role_state: bool) -> Envelope:
    data = dict(envelope.data)
    if "network" in data:
        data["network"] = _moved_document(data["network"], partial(msgspec.convert, type=ServiceMap), by_ms)
    if has_role_state:
        states = data.get("state") or {}
        data["state"] = {
            name: _moved_document(state, read_role_state, by_ms) for name, state in states.items() if name != _CLUSTER
        }
        data["state"][_CLUSTER] = msgspec.to_builtins(_moved_cluster(Schedule(envelope.data).cluster, by_ms))
    return replace(envelope, timestamp=envelope.timestamp + by_ms, data=data)


def _moved_cluster(cluster: ClusterState, by_ms: int) -> ClusterState:
    pins = {key: replace(pin, began_ts=pin.began_at) for key, pin in cluster.volumes.items()}
    moved: ClusterState = _moved(replace(cluster, volumes=pins), by_ms)
    return moved


def _moved_document(document: Any, read: Callable[[Any], object], by_ms: int) -> Any:
    """Return a part of a schedule with its times moved. One that cannot be read stays as it is."""
    with contextlib.suppress(msgspec.ValidationError):
        moved = _moved(read(document), by_ms)
        stored = store_role_state(moved) if isinstance(moved, RoleState) else moved
        return msgspec.json.decode(msgspec.json.encode(stored))
    return document


def _moved(value: Any, by_ms: int, *, is_time: bool = False) -> Any:
    """Return a copy of a value with every time in it moved. 0 means never, and stays."""
    if isinstance(value, Cron) and abs(by_ms) <= _CRON_STEP_MIN_MS:
        return value
    if isinstance(value, RoleState | ClusterState):
        value = replace(value, clock_shift_ms=value.clock_shift_ms + by_ms)
    if isinstance(value, msgspec.Struct):
        fields = {
            name: _moved(getattr(value, name), by_ms, is_time=_holds_times(type(value), name))
            for name in value.__struct_fields__
        }
        return replace(value, **fields)
    if isinstance(value, dict):
        return {key: _moved(item, by_ms, is_time=is_time) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return type(value)(_moved(item, by_ms, is_time=is_time) for item in value)
    return value + by_ms if is_time and type(value) is int and value else value


def _holds_times(kind: type, field: str) -> bool:
    if field in _NEVER_MOVED.get(kind, ()):
        return False
    return field == "ts" or field.endswith("_ts") or field in _OTHER_TIMES.get(kind, ())
