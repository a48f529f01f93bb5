"""Seeded operator sequences hold the invariants, and each invariant catches a planted defect."""

from collections import Counter

import pytest
from msgspec.structs import replace

from manor.model.role_state import ClusterState
from manor.model.rules.role import RoleRound
from manor.model.volumes.policy import copies, placement
from manor.verwalter.scheduler.roles import completion
from tests.verwalter.scheduler.operator_sequences import (
    LOST_WRITE,
    NEEDLESS_RESTART,
    REPEATED_WORK,
    WEIGHTS,
    WRONG_DATA,
    Violation,
    play_sequence,
)

SEEDS = range(20)


@pytest.mark.slow
def test_sequences_hold_the_invariants():
    completed = sum((play_sequence(seed).completed for seed in SEEDS), Counter())
    assert completed.keys() == {command.__name__ for command in WEIGHTS}


def follow_any_copy(monkeypatch):
    follow = copies._follow
    monkeypatch.setattr(
        copies, "_follow", lambda key, pin, nodes, now: follow(key, replace(pin, empty_on=[*nodes]), nodes, now)
    )


def trust_a_reinstalled_node(monkeypatch):
    monkeypatch.setattr(placement, "is_gone", lambda _key, pin, nodes: pin.host not in nodes)


def remove_a_node_with_volumes(monkeypatch):
    monkeypatch.setattr(ClusterState, "volumes_on", lambda *_: [])


def restart_unchanged_daemons(monkeypatch):
    monkeypatch.setattr(RoleRound, "suffix", lambda _self, _daemon, slot: slot)


def overlook_completions(monkeypatch):
    monkeypatch.setattr(completion, "has_completed_on", lambda *_: False)


@pytest.mark.parametrize(
    ("plant", "first_seed", "invariant"),
    [
        (follow_any_copy, 1, WRONG_DATA),
        (trust_a_reinstalled_node, 12, WRONG_DATA),
        (remove_a_node_with_volumes, 4, LOST_WRITE),
        (restart_unchanged_daemons, 0, NEEDLESS_RESTART),
        (overlook_completions, 0, REPEATED_WORK),
    ],
)
def test_a_planted_defect_is_found(monkeypatch, plant, first_seed, invariant):
    plant(monkeypatch)
    with pytest.raises(Violation) as caught:
        for seed in range(first_seed, first_seed + 200):  # the first finds it, until the scheduler changes
            play_sequence(seed)
    assert caught.value.invariant == invariant
