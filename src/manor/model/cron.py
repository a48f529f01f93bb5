"""Cron schedules: when a job is due, by the rules of Debian's cron.

croniter finds matching wall-clock times; this module maps them to instants. At a daylight saving change, a job whose
minute or hour starts with `*` follows the clock: it runs in both passes of a repeated hour, and not in a skipped one.
A job with a fixed time runs once: in the first pass, or right after the gap. All times are ms since 1970.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta, tzinfo
from typing import Final

from manor.config.units import parse_duration

_NICKNAMES: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}
_RANGE_OF_ONE: Final = re.compile(r"\b(\w+)-\1\b(/[0-9]+)?")  # croniter reads `5-5` as every value
_CLOCK_CHANGE_MAX: Final = timedelta(hours=3)
GAP_MINUTES_MAX: Final = 24 * 60  # no time zone ever skipped more
_HORIZON: Final = timedelta(days=50 * 366)  # 29 February falls on a given weekday at least every 40 years


def schedule_problem(schedule: str) -> str | None:
    """Return why the text is not a schedule, or None. A date that never occurs is valid: it disables the job."""
    try:
        interval_ms = _interval_ms(schedule)
    except ValueError as error:
        return str(error)
    if interval_ms is not None:
        return None if interval_ms >= 1000 else "the interval must be at least one second"
    from croniter import croniter  # late: it takes 20 ms, and most projects have no schedule

    fields = _fields(schedule)
    if len(fields) == 5 and croniter.is_valid(" ".join(fields)):
        return None
    return f"`{schedule}` is not a schedule; write `17 3 * * *`, `@daily` or `every 15m`"


def load_zone(name: str) -> tzinfo:
    """Return a time zone. Raises ValueError, OSError, KeyError."""
    from zoneinfo import ZoneInfo  # late, like croniter

    return ZoneInfo(name)


def last_due(schedule: str, timezone: str, now: int) -> int | None:
    """Return the latest due time at or before `now`; None if the job never runs."""
    if (interval_ms := _interval_ms(schedule)) is not None:
        return now - now % interval_ms
    return max(_candidates(schedule, load_zone(timezone), now, forward=False), default=None)


def next_due(schedule: str, timezone: str, now: int) -> int | None:
    """Return the first due time after `now`; None if the job never runs."""
    if (interval_ms := _interval_ms(schedule)) is not None:
        return now - now % interval_ms + interval_ms
    return min(_candidates(schedule, load_zone(timezone), now, forward=True), default=None)


def _interval_ms(schedule: str) -> int | None:
    return int(parse_duration(schedule.removeprefix("every ")) * 1000) if schedule.startswith("every ") else None


def _fields(schedule: str) -> list[str]:
    return _RANGE_OF_ONE.sub(r"\1", _NICKNAMES.get(schedule.strip(), schedule).lower()).split()


def _candidates(schedule: str, zone: tzinfo, now: int, *, forward: bool) -> Iterator[int]:
    """Yield due times on one side of `now`, among them the nearest one."""
    minute, hour, day, month, weekday = _fields(schedule)
    follows_clock = "*" in (minute[0], hour[0])
    # crontab(5): either day field may match, unless one starts with `*`; then both must.
    days = [(day, weekday)] if day[0] in "*?" or weekday[0] in "*?" else [(day, "*"), ("*", weekday)]
    utc = datetime.fromtimestamp(now // 60_000 * 60 + 30, UTC)
    # Near a clock change, wall-clock order is not time order: search from both readings of the clock.
    offsets = {(utc + shift).astimezone(zone).utcoffset() for shift in (-_CLOCK_CHANGE_MAX, _CLOCK_CHANGE_MAX)}
    for offset in offsets:
        start = utc.replace(tzinfo=None) + (offset or timedelta())
        for day, weekday in days:
            for local in _matches(f"{minute} {hour} {day} {month} {weekday}", start, forward=forward):
                if found := [at for at in _instants(local, zone, follows_clock=follows_clock) if (at > now) == forward]:
                    yield from found
                    break


def _matches(expression: str, start: datetime, *, forward: bool) -> Iterator[datetime]:
    from croniter import CroniterBadDateError, croniter

    times, local = croniter(expression, start, day_or=False), start
    while abs(local - start) < _HORIZON:
        try:
            local = times.get_next(datetime) if forward else times.get_prev(datetime)
        except CroniterBadDateError:  # such as 31 February
            return
        yield local


def _instants(local: datetime, zone: tzinfo, *, follows_clock: bool) -> list[int]:
    """Return when a job that matches this wall-clock time runs."""
    for _ in range(GAP_MINUTES_MAX + 1):
        first, second = (int(local.replace(tzinfo=zone, fold=fold).timestamp() * 1000) for fold in (0, 1))
        if first <= second:  # PEP 495: reversed only for a time that the clock skips
            return [first, second] if follows_clock else [first]
        if follows_clock:
            return []
        local += timedelta(minutes=1)
    return []
