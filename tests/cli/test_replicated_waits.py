"""When a move of a replicated volume is complete, and when such a volume may be given up."""

from types import SimpleNamespace

import pytest

from manor.cli import storage
from manor.config.errors import ManorError
from manor.deployment import replicated_volumes
from manor.model.views.storage import ReplicatedVolume
from manor.volumes.replication import PoolHealth


def report(monkeypatch, *states, pool=None):
    """Each request gets the next state of the volume."""
    volumes = iter(ReplicatedVolume(**{"name": "shop/data", "node": "a", "image": "i"} | state) for state in states)

    def fetch_storage(agent):
        return SimpleNamespace(volumes=[next(volumes)], pool=pool or PoolHealth(down=["c"]), unreachable={})

    monkeypatch.setattr(replicated_volumes, "fetch_storage", fetch_storage)
    monkeypatch.setattr(replicated_volumes, "_fetch_schedule", lambda agent: {})
    monkeypatch.setattr(replicated_volumes, "_POLL_S", 0)


def test_a_move_does_not_wait_for_the_end_of_a_first_start(monkeypatch):
    starting = {"pending": "being initialized by its services"}
    attached = starting | {"is_attached": True}
    report(monkeypatch, attached, starting | {"node": "b"}, attached | {"node": "b"})
    (volume,) = replicated_volumes.wait_for_volumes(None, ["shop/data"], print, target="b")
    assert (volume.node, volume.is_attached) == ("b", True)


def test_only_a_working_node_shows_that_an_image_is_damaged(monkeypatch):
    report(monkeypatch, {"node": "c", "error": "the node does not respond"}, {}, {"error": "bad superblock"})
    assert replicated_volumes.wait_for_attachment_error(None, "shop/data").error == "bad superblock"


def test_a_failure_to_attach_is_no_reason_to_give_a_volume_up(monkeypatch):
    report(monkeypatch, {"error": "locked"}, {"error": "bad superblock", "is_damaged": True})
    with pytest.raises(ManorError, match="has found no damage"):
        storage._require_damage(None, "shop/data")
    assert storage._require_damage(None, "shop/data").error == "bad superblock"


@pytest.mark.parametrize(
    ("state", "pool", "message"),
    [({"is_attached": True}, None, "is intact"), ({"error": "timeout"}, PoolHealth(error="down"), "is unavailable")],
)
def test_a_volume_that_may_be_intact_is_not_given_up(monkeypatch, state, pool, message):
    report(monkeypatch, state, pool=pool)
    with pytest.raises(ManorError, match=message):
        replicated_volumes.wait_for_attachment_error(None, "shop/data")
