"""When the deletion of a volume leaves the pool alone."""

from functools import partial
from types import SimpleNamespace

import pytest

from manor.cli.data import volumes
from manor.config.errors import ManorError
from manor.config.findings import warn
from manor.data.volume_operations import remove
from manor.model.responses import Caller
from manor.model.schedule_parts import Schedule
from manor.model.views.storage import ReplicatedVolume
from manor.model.volumes.replication import PoolHealth
from tests.deploy.client.responses import decoding

ADMIN = Caller(name="me", role="admin", acts_on=[])


@pytest.mark.parametrize("pinned_to", [None, "a"])
def test_the_last_copy_on_a_node_does_not_take_an_image_along(monkeypatch, pinned_to):
    images = {"blog+data+00000000": 1, "shop+data+11111111": 1}
    monkeypatch.setattr(remove, "fetch_storage", lambda agent: SimpleNamespace(unused_images=images, pool=None))
    responses = {"/v1/nodes": {}, "/v1/whoami": ADMIN}
    agent = SimpleNamespace(get=decoding(responses.__getitem__))
    command = volumes.Volumes(SimpleNamespace(schedule=Schedule, agent=agent))
    command._inventory.volumes["shop/data"] = volumes.VolumeInfo(
        "shop/data", pinned_to, copies=[] if pinned_to else ["a"]
    )
    with pytest.raises(ManorError, match=r"would also delete the image shop\+data\+11111111"):
        command.check_removal("shop/data", "a")


def test_without_ceph_only_an_ordinary_volume_is_deleted(monkeypatch):
    replicated = ReplicatedVolume(name="shop/data", node="a", image="shop+data+11111111")
    storage = SimpleNamespace(enabled=True, pool=PoolHealth(error="no monitor responds"), volumes=[replicated])
    monkeypatch.setattr(remove, "fetch_storage", lambda agent: storage)
    calls = []
    agent = SimpleNamespace(get=decoding(lambda _: ADMIN))
    transfer = SimpleNamespace(
        agent=agent, on_node=lambda *call: calls.append(call), warn=partial(warn, say=calls.append)
    )

    with pytest.raises(ManorError, match=r"nothing was changed.*no monitor responds"):
        remove.VolumeRemoval(transfer, "shop/data", stays_pinned=False).check([], forgets=True)
    ordinary = remove.VolumeRemoval(transfer, "shop/cache", stays_pinned=False)
    ordinary.check([], forgets=True)
    ordinary.delete("a")
    deletion, warning = calls
    assert deletion == ("a", "remove", "shop/cache")
    assert "any old images of shop/cache stay" in warning
