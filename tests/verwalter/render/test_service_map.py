"""The service map reaches lithos even when verwalter's disk fails, and follows gossip when there is no leader."""

import asyncio
from types import SimpleNamespace

from manor.lithos.formats.master_config import MasterConfig, Places
from manor.lithos.formats.service_map_file import read_service_map
from manor.lithos.network.router import Router
from manor.lithos.network.routing import plan_routes
from manor.verwalter.errors import Errors
from manor.verwalter.render.service_map import ServiceMapWriter
from tests.verwalter.cluster import until


def test_lithos_reads_the_standby_file_until_the_disk_works_again(tmp_path):
    storage, errors = tmp_path / "var/lib/verwalter", Errors()
    (tmp_path / "run/verwalter").mkdir(parents=True)
    config = MasterConfig(runtime_dir=str(tmp_path), services_file=str(storage / "services.json"))
    router, writer = Router(config, Places.of(config, tmp_path / "master.yaml")), ServiceMapWriter(storage, "a", errors)

    async def publish(address, *, disk_fails):
        writer.want(SimpleNamespace(data={"network": {"version": 1, "nodes": {"a": {"address": address}}}}))
        await asyncio.to_thread(until, lambda: ("disk" in errors) == disk_fails)
        assert address in router._map_file().read_text()

    async def story():
        writing = asyncio.create_task(writer.run())
        await publish("10.0.0.1", disk_fails=True)
        storage.mkdir(parents=True)
        await publish("10.0.0.2", disk_fails=False)
        writing.cancel()

    asyncio.run(story())


def test_a_dead_node_gets_traffic_without_a_new_schedule_while_gossip_calls_it_alive(tmp_path):
    alive = set()
    writer = ServiceMapWriter(tmp_path, "a", Errors(), lambda: alive)
    db = {"sandbox": "shop", "number": 5, "ports": {"5432/tcp": 61234}, "backends": {"b": {"entries": ["db-a"]}}}
    network = {"version": 1, "nodes": {"b": {"address": "10.0.0.2", "dead": True}}, "services": {"shop/db": db}}

    def endpoints():
        return list(plan_routes(MasterConfig(), read_service_map(tmp_path / "services.json"), []).frontends.values())

    async def story():
        writing = asyncio.create_task(writer.run())
        writer.want(SimpleNamespace(data={"network": network}))
        for wanted in ([], [("10.0.0.2", 61234)], []):
            await asyncio.to_thread(until, lambda wanted=wanted: endpoints() == [wanted])
            alive.symmetric_difference_update({"b"})
        writing.cancel()

    asyncio.run(story())
