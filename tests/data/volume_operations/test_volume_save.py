"""`manor volumes save`: how long the services are stopped, and whose failure an error names."""

import contextlib
import random
import sys
import tarfile
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from manor.config.errors import ManorError
from manor.data.volume_operations.access import VolumeAccess
from manor.data.volume_operations.save import SaveRequest, save_volume, write_archive
from manor.deploy.deployment.execute import replicated_volumes
from manor.host.volumes.disk.volume import Volume
from manor.model.cluster_actions import UnlockVolume
from manor.model.reports import NodeReport
from manor.model.responses import NodeInfo
from manor.model.views.storage import ReplicatedVolume
from manor.model.views.volumes import Inventory, VolumeInfo
from manor.model.volumes.pin import VolumePin
from manor.model.volumes.replication import PoolHealth, Replication, Stage
from tests.deploy.client.responses import decoding

DATA = random.Random(1).randbytes(1 << 20)
NODE = """import pathlib, sys
from manor.host.volumes.disk.volume import Volume
getattr(Volume(pathlib.Path(sys.argv[1])), sys.argv[2].replace("-", "_"))()"""


def save(tmp_path, target, sizes, *, has_space=True, error=None):
    """Record the target's size at each action. The service overwrites its data as soon as it is unlocked."""
    volume = tmp_path / "data"
    volume.mkdir()
    (volume / "rows").write_bytes(DATA)

    class LocalTransfer(VolumeAccess):
        def apply(self, action):
            sizes[action.name()] = target.stat().st_size
            if isinstance(action, UnlockVolume):
                (volume / "rows").write_text("later")

        def command(self, node, operation, key):
            return [sys.executable, "-c", NODE, str(volume), operation]

        def releasing_locks_if_killed(self, node):
            return contextlib.nullcontext()

        def _wait_stopped(self, keys):
            assert "lock_volume" in sizes

        def on_node(self, node, operation, key):
            if error:
                raise ManorError(error)
            return Volume(volume).can_spool() if has_space else "no"

    report = NodeReport(id="a", hostname="node1", at=0)
    agent = SimpleNamespace(get=decoding(lambda _: {"node1": NodeInfo(state="alive", report=report)}))
    with target.open("wb") as output:
        write_archive(LocalTransfer(None, agent, print), "shop/data", "node1", output)


@pytest.mark.parametrize("has_space", [False, True])
def test_services_start_before_the_download_if_the_node_stores_the_archive(tmp_path, has_space):
    sizes = {}
    save(tmp_path, tmp_path / "saved", sizes, has_space=has_space)
    assert (sizes["unlock_volume"] > len(DATA)) != has_space
    with tarfile.open(tmp_path / "saved") as archive:
        assert archive.extractfile("./rows").read() == DATA
    assert {path.name for path in tmp_path.iterdir()} == {"data", "saved"}


def test_a_full_local_disk_is_not_blamed_on_the_node(tmp_path):
    sizes = {}
    with pytest.raises(ManorError, match="on this computer: No space left"):
        save(tmp_path, Path("/dev/full"), sizes)
    assert "unlock_volume" in sizes


def test_an_error_of_the_node_is_reported_before_anything_stops(tmp_path):
    sizes = {}
    with pytest.raises(ManorError, match="connection lost"):
        save(tmp_path, tmp_path / "saved", sizes, error="connection lost")
    assert not sizes


@pytest.mark.parametrize(
    ("later", "message"),
    [({"error": "Ceph has not responded"}, "unavailable on node1: Ceph has not"), ({"node": "node2"}, "has moved")],
)
def test_it_does_not_wait_for_a_replicated_volume_that_its_node_has_lost(tmp_path, monkeypatch, later, message):
    class StalledTransfer(VolumeAccess):
        def command(self, node, operation, key):
            return ["sleep", "600"]

    states = iter([{}, {}, later])

    def fetch_storage(agent):
        volume = ReplicatedVolume(**{"name": "shop/data", "node": "node1"} | next(states))
        return SimpleNamespace(pool=PoolHealth(error="no monitor responds"), volumes=[volume])

    monkeypatch.setattr(replicated_volumes, "fetch_storage", fetch_storage)
    monkeypatch.setattr("manor.data.volume_operations.node_streams._WATCH_EVERY_S", 0.01)
    pin = VolumePin(host="node1", ts=0, replication=Replication(image="image", size=1, stage=Stage.LIVE.value))
    schedule = {"data": {"state": {"_cluster": {"volumes": {"shop/data": msgspec.to_builtins(pin)}}}}}
    agent = SimpleNamespace(get=decoding(lambda path: schedule if path == "/v1/schedule" else {}))
    transfer = StalledTransfer(None, agent, print)
    assert transfer.pins()["shop/data"].is_movable
    with pytest.raises(ManorError, match=message), open(tmp_path / "saved", "wb") as output:
        write_archive(transfer, "shop/data", "node1", output)
    assert list(states) == []


@pytest.mark.parametrize("off_site", [None, SimpleNamespace()])
def test_without_a_backup_on_a_node_the_error_has_a_remedy(monkeypatch, off_site):
    inventory = Inventory({"site/data": VolumeInfo("site/data", node="n1", off_site=off_site)}, {"n1"})
    monkeypatch.setattr("manor.data.volume_operations.save.fetch_inventory", lambda _: inventory)
    with pytest.raises(ManorError, match="leave out --last-backup") as raised:
        save_volume(None, SaveRequest(name="site/data", last_backup=True))
    assert ("`manor backup restore` reads" in str(raised.value)) == bool(off_site)
