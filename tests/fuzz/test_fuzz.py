"""A short seeded run of each fuzz target."""

import pytest

from tests.fuzz.runner import TARGETS, fuzz


@pytest.mark.parametrize("name", TARGETS)
def test_target(name):
    cases = 25 if name in ("gossip", "election") else 100  # each of theirs runs a cluster
    assert fuzz(name, seed=1, cases=cases) == cases
