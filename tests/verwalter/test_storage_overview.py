"""What `manor storage status` and a deployment say that a volume waits for."""

from types import SimpleNamespace

import pytest

from manor.verwalter.projects import storage
from manor.volumes.pin import VolumePin
from manor.volumes.replication import HeldVolume, Replication, Stage, StorageReport


@pytest.mark.parametrize(("is_done", "ending"), [(False, ""), (True, " after a backup or a load")])
def test_a_conversion_does_not_take_its_own_copy_for_a_backup(monkeypatch, is_done, ending):
    replication = Replication(image="image", size=1, stage=Stage.COPYING_IN)
    pin = VolumePin(host="a", ts=0, replication=replication)
    monkeypatch.setattr(storage, "read_pins", lambda schedule: {"shop/data": pin})
    held = HeldVolume(generation=pin.generation, is_done=is_done, is_busy=True)
    node = SimpleNamespace(state="alive", report=SimpleNamespace(storage=StorageReport(held={"image": held})))
    (volume,) = storage.describe_storage({}, {"a": node}).volumes
    assert volume.pending == "being copied to replicated storage" + ending
