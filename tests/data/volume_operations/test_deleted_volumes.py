"""Commands whose volume somebody else deletes while they run."""

from dataclasses import dataclass
from types import SimpleNamespace

import msgspec
import pytest

from manor.cli.nodes import removal as node_removal
from manor.config.errors import ManorError
from manor.data.volume_operations import load, restore
from manor.data.volume_operations.access import VolumeAccess
from manor.data.volume_operations.load import activate
from manor.data.volume_operations.submission import Operations
from manor.deploy.provision.clusters import Cluster, ClusterFile, Host
from manor.image_delivery.progress import LinesDisplay
from manor.model.responses import Leader, Status
from manor.model.views.volumes import Inventory
from manor.model.volumes.pin import VolumePin
from tests.deploy.client.responses import decoding

KEY = "shop/data"
PIN = VolumePin(host="a", ts=1, exists=True)


def transfer_reading(*pins):
    """Each read of the pins gets the next of these, and then none."""
    reads = iter(pins)

    @decoding
    def get(path):
        if path == "/v1/status":
            return Status(leader=Leader(hostname="a"))
        return {"data": {"state": {"_cluster": {"volumes": msgspec.to_builtins(next(reads, {}))}}}}

    transfer = VolumeAccess(None, SimpleNamespace(get=get), print)
    transfer.on_node = lambda *_: ""
    return transfer


def test_a_node_removal_goes_on_with_the_other_volumes(tmp_path, monkeypatch):
    monkeypatch.setattr(node_removal, "change_node", lambda *_: None)
    monkeypatch.setattr(node_removal, "wait_until_drained", lambda *_: None)
    moved = []
    transfer = transfer_reading({"shop/files": PIN}, {"shop/files": PIN})
    monkeypatch.setattr(node_removal, "move_volume", lambda _, move: moved.append((move.volume, move.target)))
    removal = node_removal.NodeRemoval(Cluster("c", tmp_path, ClusterFile()), LinesDisplay())
    removal._evacuate(Host(login="a", name="a", address="192.0.2.1"), transfer, {KEY: "b", "shop/files": "b"})
    assert moved == [("shop/files", "b")]


def test_a_load_says_that_nothing_was_loaded(monkeypatch):
    monkeypatch.setattr(Operations, "require_participants", lambda *_: None)
    with pytest.raises(ManorError, match="shop/data was deleted during the upload, so nothing was loaded"):
        activate(transfer_reading(), KEY, "a")


def test_a_load_into_a_shipped_directory_uses_the_pin_that_it_waited_for():
    inventory = Inventory({}, {"a"}, unwritten={KEY: {"a"}})
    load._pin_if_unwritten(transfer_reading({KEY: PIN}), inventory, load.LoadRequest(name="data", source=None))
    assert inventory.volumes[KEY].node == "a"


def test_a_restore_into_a_shipped_directory_uses_the_pin_that_it_waited_for():
    @dataclass
    class Facts:
        pins: dict
        inventory: SimpleNamespace

    nodes = SimpleNamespace(transfer=transfer_reading({KEY: PIN}))
    plan = SimpleNamespace(steps=[SimpleNamespace(volume=KEY, node="a")])
    facts = Facts({}, SimpleNamespace(unwritten={KEY: {"a"}}))
    assert restore._pin_shipped_directories(nodes, plan, facts).pins == {KEY: PIN}
