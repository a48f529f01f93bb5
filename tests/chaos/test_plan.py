"""The list of faults is reproducible and covers the catalogue."""

import itertools
from collections import Counter

from tests.chaos import plan


def episodes(seed):
    return list(itertools.islice(plan.generate(seed), 30))


def test_a_seed_and_a_saved_list_give_the_same_faults(tmp_path):
    plan.save(tmp_path / "faults.yaml", episodes(1))
    assert plan.load(tmp_path / "faults.yaml") == episodes(1) != episodes(2)


def test_a_thousand_faults_include_every_kind_and_planned_episodes():
    assert {fault.kind for one in episodes(1) for fault in one.faults} == set(plan.KINDS)
    assert {one.is_planned for one in episodes(1)} == {False, True}


def test_deployments_and_upgrades_are_frequent():
    kinds = Counter(fault.kind for one in episodes(1) for fault in one.faults)
    assert kinds["deploy"] / kinds.total() > 0.08 and kinds["upgrade"] / kinds.total() > 0.03
