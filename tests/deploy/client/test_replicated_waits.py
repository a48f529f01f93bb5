"""When a move of a replicated volume is complete, and when such a volume may be given up."""

import functools
from types import SimpleNamespace

import pytest

from manor.cli.data import storage
from manor.config.errors import ManorError
from manor.deploy.client import wait
from manor.deploy.client.conditions import storage as conditions
from manor.deploy.deployment.execute import replicated_volumes
from manor.model.responses import Leader, Status
from manor.model.views.storage import ReplicatedVolume
from manor.model.volumes.replication import PoolHealth
from tests.deploy.client.clock import VirtualClock
from tests.deploy.client.responses import decoding

AGENT = SimpleNamespace(get=decoding(lambda path: Status(leader=Leader(hostname="a")) if path == "/v1/status" else {}))


def report(monkeypatch, *states, pool=None):
    """Each snapshot has the next state of the volume, and the last one stays."""
    volumes = [ReplicatedVolume(**{"name": "shop/data", "node": "a", "image": "i"} | state) for state in states]

    @functools.cache
    def storage_of(snapshot):
        volume = volumes.pop(0) if len(volumes) > 1 else volumes[0]
        return SimpleNamespace(volumes=[volume], pool=pool or PoolHealth(down=["c"]), unreachable={})

    monkeypatch.setattr(conditions, "storage_of", storage_of)
    monkeypatch.setattr(wait, "clock", VirtualClock())


def test_a_move_does_not_wait_for_the_end_of_a_first_start(monkeypatch):
    starting = {"pending": "being initialized by its services"}
    attached = starting | {"is_attached": True}
    report(monkeypatch, attached, starting | {"node": "b"}, attached | {"node": "b"})
    (volume,) = replicated_volumes.wait_for_volumes(AGENT, ["shop/data"], print, target="b")
    assert (volume.node, volume.is_attached) == ("b", True)


@pytest.mark.parametrize(("node", "limit_s"), [("a", 30), ("b", 360)])
def test_a_copy_has_no_deadline_but_its_errors_add_up(monkeypatch, node, limit_s):
    copying = {"node": node, "pending": "being copied"}
    failing = copying | {"error": "no space"}
    report(monkeypatch, *[failing] * 20, *[copying] * 2000, failing)
    lines = []
    with pytest.raises(ManorError, match=f"shop/data is still being copied on {node}: no space"):
        replicated_volumes.wait_for_volumes(AGENT, ["shop/data"], lines.append, target="b")
    assert lines == [f"shop/data is being copied on {node}"]
    assert wait.now() > 1000 + limit_s - 1


def test_only_a_working_node_shows_that_an_image_is_damaged(monkeypatch):
    report(monkeypatch, {"node": "c", "error": "the node does not respond"}, {}, {"error": "bad superblock"})
    assert replicated_volumes.wait_for_attachment_error(AGENT, "shop/data").error == "bad superblock"


def test_a_failure_to_attach_is_no_reason_to_give_a_volume_up(monkeypatch):
    report(monkeypatch, {"error": "locked"})
    with pytest.raises(ManorError, match="has found no damage"):
        storage._require_damage(AGENT, "shop/data")


def test_the_next_node_gets_time_to_find_the_damage(monkeypatch):
    report(monkeypatch, {"error": "locked"}, {"error": "bad superblock", "is_damaged": True})
    assert storage._require_damage(AGENT, "shop/data").error == "bad superblock"


@pytest.mark.parametrize(
    ("state", "pool", "message"),
    [({"is_attached": True}, None, "is intact"), ({"error": "timeout"}, PoolHealth(error="down"), "is unavailable")],
)
def test_a_volume_that_may_be_intact_is_not_given_up(monkeypatch, state, pool, message):
    report(monkeypatch, state, pool=pool)
    with pytest.raises(ManorError, match=message):
        replicated_volumes.wait_for_attachment_error(AGENT, "shop/data")
