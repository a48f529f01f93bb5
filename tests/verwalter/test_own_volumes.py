"""What verwalter tells lithos about this node's volumes after a boot."""

import asyncio
from types import SimpleNamespace

import msgspec
import pytest

from manor.lithos.formats.container import DataVolume
from manor.lithos.instance.volume_guard import LEADER_AWAITED_S, volume_in_doubt
from manor.verwalter.errors import Errors
from manor.verwalter.render import own_volumes
from manor.verwalter.schedule import Envelope
from manor.volumes.pin import VolumePin
from manor.volumes.presence import OWN_VOLUMES_FILE, read_own_volumes
from tests.lithos.machine import wait_until

KEY = "shop/data"


def adopt(directory, boot, host, *, has_peers=True):
    """Let node1's verwalter start in a boot, and hear that the volume is on `host`."""
    pins = {KEY: msgspec.to_builtins(VolumePin(host=host, ts=1))}
    envelope = Envelope(hash="", timestamp=1, origin="", epoch=1, data={"state": {"_cluster": {"volumes": pins}}})
    file = directory / OWN_VOLUMES_FILE

    async def write():
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(own_volumes, "boot_id", lambda: boot)
            writer = own_volumes.OwnVolumesWriter(directory, "node1", Errors())
        file.unlink(missing_ok=True)
        writer.want(envelope, has_peers=has_peers)
        task = asyncio.create_task(writer.run())
        await asyncio.to_thread(wait_until, file.exists, "the file")
        task.cancel()

    asyncio.run(write())
    return read_own_volumes(file)


def test_a_volume_is_in_doubt_from_a_boot_until_the_leader_says_that_it_is_here(tmp_path):
    own = adopt(tmp_path, "first", "node1")
    assert not own.is_in_doubt(KEY, "first")
    assert own.is_in_doubt(KEY, "second")
    assert adopt(tmp_path, "second", "node2").is_in_doubt(KEY, "second")
    assert adopt(tmp_path, "third", "node2").is_in_doubt(KEY, "third")
    assert not adopt(tmp_path, "third", "node1").is_in_doubt(KEY, "third")


def test_a_volume_that_was_never_here_is_not_in_doubt(tmp_path):
    assert not adopt(tmp_path, "first", "node2").is_in_doubt(KEY, "second")


@pytest.mark.parametrize(
    ("has_peers", "waited_s", "awaited"), [(True, 0, "data"), (True, LEADER_AWAITED_S, None), (False, 0, None)]
)
def test_a_node_that_boots_alone_serves(tmp_path, has_peers, waited_s, awaited):
    adopt(tmp_path, "an earlier one", "node1", has_peers=has_peers)
    container = SimpleNamespace(volumes={"/data": DataVolume(name="data")})
    instance = SimpleNamespace(name=SimpleNamespace(sandbox="shop"), container=container)
    host = SimpleNamespace(config=SimpleNamespace(services_file=tmp_path / "services.json"))
    assert volume_in_doubt(instance, host, waited_s) == awaited
