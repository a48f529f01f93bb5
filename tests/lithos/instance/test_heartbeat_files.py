"""A `file` probe while the wall clock steps."""

import pytest

from manor.lithos.instance.health_checks import HeartbeatFiles
from tests.wrong_clock import MONTH_S


@pytest.mark.parametrize("step_s", [0, MONTH_S, -MONTH_S])
def test_a_step_neither_fails_a_living_program_nor_hides_a_hung_one(step_s):
    files = HeartbeatFiles()
    assert files.age_s("site/web.0", 999, wall=1000, now=10) == 1
    assert files.age_s("site/web.0", 1004, wall=1005 + step_s, now=15) <= 1
    assert files.age_s("site/web.0", 1004, wall=1015 + step_s, now=25) in (10, 11)
