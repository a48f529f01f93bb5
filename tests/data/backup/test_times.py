"""`--at` reads a time as it is written, or refuses it."""

import argparse
import time
from datetime import UTC, datetime

import pytest

from manor.cli.data.backup_restore import _describe_moment, parse_time
from manor.data.backup.history import format_moment

NOON = datetime(2026, 12, 26, 11, tzinfo=UTC)
SECOND_0240 = datetime(2026, 10, 25, 1, 40, tzinfo=UTC)  # in the night in which Berlin's summer time ends


@pytest.fixture(autouse=True)
def in_berlin():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize(
    ("text", "utc"),
    [
        ("9:02:30", "2026-12-26 08:02:30.999"),
        ("16:02", "2026-12-25 15:02:00.999"),
        ("11:30Z", "2026-12-25 11:30:00.999"),
        ("11:30:00.25", "2026-12-26 10:30:00.250"),
        ("yesterday", "2026-12-25 22:59:59.999"),
        ("3h ago", "2026-12-26 08:00:00.000"),
        ("2026-12-24", "2026-12-24 22:59:59.999"),
        ("20261224", "2026-12-24 22:59:59.999"),
        ("2026-10-25", "2026-10-25 22:59:59.999"),
        ("2026-12-24 18", "2026-12-24 17:00:00.999"),
        (" 2026-12-24 18:00\r", "2026-12-24 17:00:00.999"),
        ("2026-12-24 16:02:30.400923+01", "2026-12-24 15:02:30.400"),
        ("2026-12-24 16:02:30.400 UTC", "2026-12-24 16:02:30.400"),
        ("2026-12-24 16:02:30,007 -0530", "2026-12-24 21:32:30.007"),
        ("2026-12-24T16:02:30.000Z", "2026-12-24 16:02:30.000"),
        ("20261224T180000Z", "2026-12-24 18:00:00.999"),
        ("2026-10-25 02:30+02:00", "2026-10-25 00:30:00.999"),
        ("2026-10-25 02:30+01:00", "2026-10-25 01:30:00.999"),
    ],
)
def test_a_listed_form_is_read_as_written(text, utc):
    moment = parse_time(text, NOON)
    assert moment == round(datetime.fromisoformat(f"{utc}Z").timestamp() * 1000)
    assert parse_time(format_moment(moment)) == moment


@pytest.mark.parametrize(
    "text",
    [
        *("20270103-1602", "2027-01-03-1602", "2027-01-03_16-02", "2027-01-03 16-02", "2027-01-04 16.02"),
        *("2027-01-04 16:02.5", "2027-01-04+01:00", "2027-W01-1", "2027-01-04 16:02 CET", "2027-01-04 16:02+01:75"),
        *("24:00", "2027-02-30", "4:02 pm", "1799000000", "3000 years ago", "9999-12-31", "soon", ""),
    ],
)
def test_any_other_form_is_refused_with_examples(text):
    with pytest.raises(argparse.ArgumentTypeError, match="write `16:02:30`"):
        parse_time(text, NOON)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("02:30", "repeat 2026-10-25 02:30:00; write `2026-10-25 02:30:00+02:00` or `2026-10-25 02:30:00+01:00`"),
        ("02:50", "repeat 2026-10-25 02:50:00"),
        ("2026-03-29 02:30", "skip 2026-03-29 02:30:00; write `2026-03-29 01:30:00+01:00` or `2026-03-29 03:30:00+02"),
    ],
)
def test_an_hour_that_the_clocks_repeat_or_skip_needs_an_offset(text, message):
    with pytest.raises(argparse.ArgumentTypeError) as refusal:
        parse_time(text, SECOND_0240)
    assert message in str(refusal.value)


def test_the_plan_repeats_the_moment_in_both_zones():
    described = _describe_moment(parse_time("2026-07-01 16:02:30.4"))
    assert described == "the moment is 2026-07-01 16:02:30.400 CEST, or 2026-07-01T14:02:30.400Z"
