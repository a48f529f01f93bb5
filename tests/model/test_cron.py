"""Cron schedules against a minute-by-minute model of the behaviour that Debian's cron(8) and crontab(5) describe."""

import itertools
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest

from manor.model.cron import last_due, next_due, schedule_problem
from tests.verwalter.scheduler.simulated_cluster import after, simulate, site

ZONES = [
    "UTC", "Europe/Berlin", "Europe/Dublin", "America/New_York", "America/Santiago", "America/Havana",
    "Australia/Lord_Howe", "Pacific/Chatham", "Africa/Casablanca", "Antarctica/Troll",
]  # fmt: skip
DAILY = ["30 2 * * *", "0 0 * * 7", "5-5 1 13 * 5", "0 3 */2 * 1", "0 3 1-7 * */2", "0 0 31 2 1", "0 0 1-31 3 0-7"]
FIRST, LAST = (int(datetime(year, 1, 1, tzinfo=UTC).timestamp()) // 60 for year in (2026, 2028))
MINUTE = timedelta(minutes=1)


def expand(field, low, high):
    values = set()
    for item in field.split(","):
        span, _, step = item.partition("/")
        bounds = [low, high] if span == "*" else [int(number) for number in span.split("-")]
        values.update(range(bounds[0], bounds[-1] + 1, int(step or 1)))
    return values


def ticks(zone, first, last):
    """The (minute, wall-clock time) pairs that cron checks for wildcard jobs, and for jobs with a fixed time."""
    wildcard = [(at, datetime.fromtimestamp(at * 60, zone).replace(tzinfo=None)) for at in range(first, last)]
    fixed, handled = [], wildcard[0][1] - MINUTE
    for at, clock in wildcard:
        while handled < clock:
            handled += MINUTE
            fixed.append((at, handled))
    return wildcard, fixed


def compare(schedules, zone, first, last):
    wildcard, fixed = ticks(ZoneInfo(zone), first, last)
    for schedule in schedules:
        fields = schedule.split()
        minutes, hours, days, months, weekdays = map(expand, fields, (0, 0, 1, 1, 0), (59, 23, 31, 12, 7))
        weekdays = {day or 7 for day in weekdays}
        combine = all if "*" in (fields[2][0], fields[4][0]) else any
        runs = {
            at * 60_000
            for at, clock in (wildcard if "*" in (fields[0][0], fields[1][0]) else fixed)
            if clock.minute in minutes
            and clock.hour in hours
            and clock.month in months
            and combine((clock.day in days, clock.isoweekday() in weekdays))
        }
        assert len(runs) > 1, schedule
        for earlier, later in itertools.pairwise(sorted(runs)):
            for now in (earlier, (earlier + later) // 2, later - 1):
                assert (last_due(schedule, zone, now), next_due(schedule, zone, now)) == (earlier, later), schedule


@pytest.mark.parametrize("zone", ZONES[1:])
def test_every_clock_change_of_two_years(zone):
    offsets = {at: datetime.fromtimestamp(at * 60, ZoneInfo(zone)).utcoffset() for at in range(FIRST, LAST, 60)}
    changes = [later for earlier, later in itertools.pairwise(offsets) if offsets[earlier] != offsets[later]]
    assert changes
    for at in changes:
        compare(["*/15 * * * *", "17 * * * *", "30 0-23 * * *"], zone, at - 150, at + 150)
        compare(["30 2 * * *", "0 0 * * *", "*/30 2 * * *"], zone, at - 1700, at + 1700)


def test_day_of_month_and_day_of_week():
    compare(DAILY, "UTC", FIRST, FIRST + 65 * 1440)


@pytest.mark.slow
@pytest.mark.soak
@pytest.mark.parametrize("zone", ZONES)
def test_every_minute_of_two_years(zone):
    compare([*DAILY, "*/30 2 * * 0"], zone, FIRST, LAST)


@pytest.mark.parametrize("schedule", ["0 0 31 2 *", "0 0 30 feb *", "* * 31 4,6 *"])
def test_a_date_that_never_occurs_disables_the_job(schedule):
    play = simulate(site(2).replace("migrate: {}", f'migrate: {{schedule: "{schedule}"}}'))
    assert after(play, 0.1).ready == {"site/web": 2}
    assert not any(machine.jobs for machine in play.machines.values())


def test_nicknames_and_leap_days():
    assert next_due("@daily", "UTC", FIRST * 60_000) == (FIRST + 1440) * 60_000
    assert next_due("0 0 29 2 *", "UTC", FIRST * 60_000) == datetime(2028, 2, 29, tzinfo=UTC).timestamp() * 1000
    assert "is not a schedule" in schedule_problem("@reboot")


def test_a_long_run_is_never_overlapped(monkeypatch):
    monkeypatch.setattr("manor.verwalter.scheduler.simulation.JOB_MS", 600_000)
    play = simulate(site(2).replace("migrate: {}", 'migrate: {schedule: "* * * * *"}'))
    after(play, 6)
    assert sum(len(machine.jobs) for machine in play.machines.values()) == 1
