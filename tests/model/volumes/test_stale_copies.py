"""The copies of a replicated volume on nodes' own disks."""

from types import SimpleNamespace

import pytest

from manor.model.schedule_parts import Schedule
from manor.model.views import volumes
from manor.model.volumes.pin import VolumePin
from manor.model.volumes.replication import Replication, Stage, StorageReport


@pytest.mark.parametrize("stage", Stage)
def test_they_are_stale_only_while_no_conversion_may_need_them(stage):
    pin = VolumePin(host="a", ts=0, replication=Replication(image="image", size=1, stage=stage))
    schedule = Schedule({"state": {"_cluster": {"volumes": {"shop/data": pin}}}})
    report = SimpleNamespace(sandboxes={}, backups=None, storage=StorageReport(on_disk=["shop/data", "shop/deleted"]))
    nodes = dict.fromkeys("ab", SimpleNamespace(state="alive", report=report))
    (volume,) = volumes.take_inventory(schedule, nodes).volumes.values()
    assert volume.copies == (["a", "b"] if stage == Stage.LIVE else [])
