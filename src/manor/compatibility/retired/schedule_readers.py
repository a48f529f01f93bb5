"""The released readers of a schedule's JSON, and converters for the functions that now take a `Schedule`."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any

from manor.model.role_state import RoleState
from manor.model.round_input import salvage
from manor.model.schedule import COUNT_MAX, found_at
from manor.model.schedule_parts import NetworkPart, RolePart, Schedule
from manor.volumes.operation import Operation
from manor.volumes.pin import VolumePin

ScheduleData = Mapping[str, Any]


class _HandWrittenSchedule(Schedule):
    """A released program's schedule. Its state may have only the keys that the released function looked at."""

    def partial_state_of(self, role: str) -> RoleState:
        state = dict(self._table("state", role))
        if watch := self._table("state", role, "watch"):
            state["watch"] = {"baseline": {}, "fallback": {}, **watch}
        # The built-in scheduler's state was recognized by its slots, and now is by its version.
        version = (self.version_of(role) or "unknown") if "slots" in state else ""
        return salvage({"version": version, **state, "slots": self._table("state", role, "slots")}, RoleState)


def _fresh(schedule: object) -> Schedule:
    """Return a schedule that shares no decoded part, because a released caller may modify what it gets."""
    return _HandWrittenSchedule(schedule) if isinstance(schedule, Mapping) else Schedule()


def as_schedule(schedule: object) -> Schedule:
    return schedule if isinstance(schedule, Schedule) else _fresh(schedule)


def as_optional_schedule(schedule: object) -> Schedule | None:
    return None if schedule is None else as_schedule(schedule)


def as_schedule_source(source: Callable[[], Any]) -> Callable[[], Schedule]:
    """Convert the results of a function, unless it is declared to return a `Schedule`."""
    if getattr(source, "__annotations__", {}).get("return") in (Schedule, "Schedule"):
        return source
    return lambda: as_schedule(source())


def schedule_of(envelope: Mapping[str, Any]) -> Mapping[str, Any]:
    return envelope.get("schedule") or envelope.get("data") or {}


def cluster_state(schedule: object, table: str) -> object:
    return found_at(schedule, "state", "_cluster", table) or {}


def role_part(schedule: object, name: str) -> RolePart:
    return _fresh(schedule).role(name)


def role_parts(schedule: object) -> dict[str, RolePart]:
    return dict(_fresh(schedule).roles)


def sandbox_of(schedule: object, role: str) -> str:
    return _fresh(schedule).sandbox_of(role)


def network_part(schedule: object) -> NetworkPart:
    return _fresh(schedule).network


def role_state(schedule: object, project: str) -> RoleState | None:
    return _fresh(schedule).state_of(project)


def read_pins(schedule: object) -> dict[str, VolumePin]:
    return dict(_fresh(schedule).pins)


def read_operations(schedule: object) -> dict[str, Operation]:
    return dict(_fresh(schedule).operations)


def excluded_volumes(schedule: object) -> set[str]:
    return set(_fresh(schedule).excluded_volumes)


def read_allowed_domains(schedule: object) -> dict[str, str]:
    return _fresh(schedule).allowed_domains


def served_domains(data: object) -> dict[str, str]:
    return _fresh(data).served_domains


def entries(data: Mapping[str, Any]) -> Iterator[tuple[str, str, str, Mapping[str, Any]]]:
    """Yield the role, host, name and content of every placed lithos entry, skipping data of other shapes."""
    nodes = data.get("nodes")
    for host, node in sorted(nodes.items()) if isinstance(nodes, Mapping) else ():
        for role, part in sorted(node.get("roles", {}).items()):
            daemons = part.get("daemons") if isinstance(part, Mapping) else None
            for name, entry in sorted(daemons.items()) if isinstance(daemons, Mapping) else ():
                if isinstance(entry, Mapping):
                    yield role, host, name, entry


def count_of(entry: Mapping[str, Any]) -> int:
    count = entry.get("instances", 1)
    return min(count, COUNT_MAX) if type(count) is int else 0


def state_time(self: Any, *path: str) -> int | None:
    """The method of `HealthSnapshot`."""
    value = found_at(self.schedule, "state", *path)
    return value if isinstance(value, int) else None


def declared(self: Any, field: str) -> Mapping[str, Any] | None:
    """The method of a backup's `Target`."""
    roles = [role for role in (self.schedule.get("roles") or {}).values() if role.get("sandbox") == self.sandbox]
    return next((role[field][self.name] for role in roles if self.name in role.get(field, ())), None)
