"""Steps of the wall clock."""

import time

import pytest

from manor.host.kernel import clock
from tests.wrong_clock import MONTH_S
from tests.wrong_clock import step_clock as step_clock


def test_a_step_and_its_correction_cancel_out_and_small_ones_add_up(step_clock):
    steps = clock.ClockSteps()
    found = []
    for seconds_ahead in (0, MONTH_S + 0.3, MONTH_S + 0.3, 0, -3, -6):
        step_clock(seconds_ahead)
        found.append(steps.take())
    assert found == [0, 1000 * MONTH_S, 0, -1000 * MONTH_S, 0, -6000]


def test_a_step_forward_ages_nothing_until_it_has_lasted(step_clock, monkeypatch):
    now = time.time()
    step_clock(MONTH_S)
    assert clock.settled_time() == pytest.approx(now, abs=60)
    step_clock(-MONTH_S)
    assert clock.settled_time() == pytest.approx(now - MONTH_S, abs=60)
    step_clock(0)
    monkeypatch.setattr(clock, "_SETTLES_WITHIN_S", 0)
    assert clock.settled_time() == pytest.approx(now, abs=60)
