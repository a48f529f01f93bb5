"""What verwalter tells lithos of the volumes, also while it cannot write to its disk."""

import asyncio
from types import SimpleNamespace

from manor.host.volumes.presence import read_own_volumes
from manor.lithos.instance.database_stop import MemoryServers
from manor.verwalter.render.own_volumes import OwnVolumesWriter


def test_a_node_learns_when_a_volume_has_left_it(tmp_path):
    async def write():
        written = asyncio.Event()
        writer = OwnVolumesWriter(tmp_path, "n1", SimpleNamespace(set=lambda *_: written.set()))
        pins = {"shop/data": {"host": "n2", "ts": 7, "arrivals": [{"host": "n2", "generation": 7}]}}
        writer.want_pins(SimpleNamespace(data={"state": {"_cluster": {"volumes": pins}}}))
        task = asyncio.create_task(writer.run())
        await asyncio.wait_for(written.wait(), 60)
        task.cancel()

    asyncio.run(write())
    assert read_own_volumes(tmp_path / "volumes.json").left_at == {"shop/data": 7}


def test_a_lock_reaches_lithos_without_the_disk_and_ends_there_too(tmp_path):
    storage = tmp_path / "var/lib/verwalter"  # it is missing, so no write succeeds
    (tmp_path / "run/verwalter").mkdir(parents=True)
    servers = MemoryServers(None, storage / "volumes.json")
    record = SimpleNamespace(name="shop/cache.0", saving=("data",))

    async def is_spared_with(lock):
        written = asyncio.Event()
        writer = OwnVolumesWriter(storage, "n1", SimpleNamespace(set=lambda *_: written.set()))
        pins = {"shop/data": {"host": "n1", "ts": 1, "lock": lock}}
        writer.want_pins(SimpleNamespace(data={"state": {"_cluster": {"volumes": pins}}}))
        task = asyncio.create_task(writer.run())
        await asyncio.wait_for(written.wait(), 60)
        task.cancel()
        return servers.must_save(record)

    assert asyncio.run(is_spared_with({"id": "a", "reason": "a move", "until_ts": 1}))
    storage.mkdir(parents=True)
    assert not asyncio.run(is_spared_with(None))
