"""Seeded sequences on the volume core hold the invariants, and each invariant catches a planted defect."""

import dataclasses
from collections import Counter

import pytest
from msgspec.structs import replace

from manor.data.backup import history, restore_plan
from manor.model.volumes.pin import VolumePin
from tests.model.volumes.sequences import LAST_COPY, LOST_WRITE, WRONG_DATA, Violation, World, play_sequence
from tests.simulation_size import chunks, seeds


@pytest.mark.simulate
@pytest.mark.parametrize("chunk", chunks(seeds(5000, 500, 200), 500), ids=lambda chunk: f"from seed {chunk[0]}")
def test_sequences_hold_the_invariants(chunk):
    counts = sum(map(play_sequence, chunk), Counter())
    assert counts.keys() == {"DONE", "FAILED", "promoted", "stale backups", "expired", "refused"}


def restore_intact_volumes_too(monkeypatch):
    monkeypatch.setattr(restore_plan, "_in_scope", lambda sources, *_: sources)


def decide_without_a_majority(monkeypatch):
    make = World.coordinator
    monkeypatch.setattr(World, "coordinator", lambda world: dataclasses.replace(make(world), members=-1))


def create_a_missing_volume_again(monkeypatch):
    monkeypatch.setattr(VolumePin, "has_existed", False)


def trust_stale_backups(monkeypatch):
    monkeypatch.setattr(history, "_trace", lambda snapshot, *_: snapshot)


def expire_by_name(monkeypatch):
    own = history._own

    def of_any_id(snapshots, cluster, pin):
        return own([replace(snapshot, volume_id=pin.id, generation=1) for snapshot in snapshots], cluster, pin)

    monkeypatch.setattr(history, "_own", of_any_id)


@pytest.mark.parametrize(
    ("plant", "invariants"),
    [
        (restore_intact_volumes_too, {LOST_WRITE}),
        (decide_without_a_majority, {LOST_WRITE, WRONG_DATA}),
        (create_a_missing_volume_again, {WRONG_DATA}),
        (trust_stale_backups, {WRONG_DATA}),
        (expire_by_name, {LAST_COPY}),
    ],
)
def test_a_planted_defect_is_found(monkeypatch, plant, invariants):
    plant(monkeypatch)
    with pytest.raises(Violation) as caught:
        for seed in range(2000):
            play_sequence(seed)
    assert caught.value.invariant in invariants
