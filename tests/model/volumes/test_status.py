"""When a volume is live, lost or busy."""

import pytest
from msgspec.structs import replace

from manor.model.volumes.pin import VolumeLock, VolumePin
from manor.model.volumes.replication import Replication, Stage
from manor.model.volumes.status import Observation, VolumeStatus

LOCK = VolumeLock(id="1", reason="a restore", until_ts=9)
NEW = VolumePin(host="a", ts=1, confirmed=True)
ORDINARY = replace(NEW, exists=True)
REPLICATED = replace(ORDINARY, replication=Replication(image="image", size=1, stage=Stage.LIVE))
PRESENT = Observation(has_copy=True)
MISSING = Observation(has_copy=False)
DEAD = Observation(has_copy=True, is_node_dead=True)


@pytest.mark.parametrize(
    ("pin", "observed", "expected"),
    [
        (ORDINARY, PRESENT, {"live"}),
        (ORDINARY, MISSING, {"lost"}),
        (ORDINARY, DEAD, {"lost"}),
        (ORDINARY, None, {"lost"}),
        (ORDINARY, Observation(), set()),
        (ORDINARY, Observation(has_copy=True, is_held=True), {"live", "busy"}),
        (NEW, MISSING, set()),
        (NEW, DEAD, {"lost"}),
        (REPLICATED, DEAD, set()),
        (REPLICATED, None, set()),
        (REPLICATED, MISSING, set()),
        (REPLICATED, Observation(has_copy=False, is_attached=True), {"lost"}),
        (replace(NEW, swap="1", lock=LOCK), PRESENT, {"busy"}),
        (replace(NEW, swap="1"), PRESENT, {"lost"}),
    ],
)
def test_status(pin, observed, expected):
    status = VolumeStatus(pin, observed)
    assert {name for name in ("live", "lost", "busy") if getattr(status, f"is_{name}")} == expected
