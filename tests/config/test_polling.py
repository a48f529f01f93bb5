"""Waiting with a deadline, on a clock that only sleeping advances."""

from types import SimpleNamespace

import pytest

from manor.config import polling


@pytest.fixture(autouse=True)
def slept(monkeypatch):
    pauses = []
    monkeypatch.setattr(polling, "time", SimpleNamespace(sleep=pauses.append, monotonic=lambda: sum(pauses)))
    return pauses


@pytest.mark.parametrize(("within_s", "expected"), [(-1, [0]), (0, [0]), (4, [0, 2, 4]), (5, [0, 2, 4, 6])])
def test_attempts_are_made_at_once_and_until_the_deadline(within_s, expected):
    assert list(polling.polls(within_s, 2)) == expected


def test_a_wait_ends_with_the_first_result_or_at_the_deadline(slept):
    assert polling.wait_for(iter([None, False, "up", "later"]).__next__, 60, 1) == "up"
    assert slept == [1, 1]
    assert polling.wait_for(lambda: False, 3, 1) is None
