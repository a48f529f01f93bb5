"""A short trial on one real node: a restore across a crash, and a restore of what followed that."""

import pytest

from tests.restores import faults
from tests.restores.clients import now_ms
from tests.restores.site import open_site
from tests.restores.trial import Trial

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.smoke, pytest.mark.timeout(1200)]

SEED = 1


def test_restores_equal_the_ledger(tmp_path):
    with open_site(tmp_path, 1, SEED) as site:
        trial = Trial(site, SEED)
        trial.inject(faults.kill_backend)
        trial.restore(trial.draw_moment())
        trial.restore(trial.draw_moment(since=now_ms()))
        print(trial.describe_counts())
        assert (trial.wrong, trial.restores) == ([], 2)
