"""The released readers of a schedule's JSON, and converters for the functions that now take a `Schedule`."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from manor.model.schedule import found_at
from manor.model.schedule_parts import Schedule


def as_schedule(schedule: object) -> Schedule:
    if isinstance(schedule, Schedule):
        return schedule
    return Schedule(schedule) if isinstance(schedule, Mapping) else Schedule()


def as_optional_schedule(schedule: object) -> Schedule | None:
    return None if schedule is None else as_schedule(schedule)


def as_schedule_source(source: Callable[[], Any]) -> Callable[[], Schedule]:
    """Convert the results of a function, unless it is declared to return a `Schedule`."""
    if getattr(source, "__annotations__", {}).get("return") in (Schedule, "Schedule"):
        return source
    return lambda: as_schedule(source())


def state_time(self: Any, *path: str) -> int | None:
    """The method of `HealthSnapshot`."""
    value = found_at(self.schedule, "state", *path)
    return value if isinstance(value, int) else None


def declared(self: Any, field: str) -> Mapping[str, Any] | None:
    """The method of a backup's `Target`."""
    roles = [role for role in (self.schedule.get("roles") or {}).values() if role.get("sandbox") == self.sandbox]
    return next((role[field][self.name] for role in roles if self.name in role.get(field, ())), None)
