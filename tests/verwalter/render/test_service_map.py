"""The service map reaches lithos even when verwalter's disk fails, and follows gossip when there is no leader."""

import asyncio
import json
from types import SimpleNamespace

import msgspec
import pytest

from manor.host.lithos_files.master_config import MasterConfig, Places
from manor.host.lithos_files.service_map_file import read_service_map
from manor.host.lithos_files.state import Record
from manor.lithos.network.router import Router
from manor.lithos.network.routing import node_subnet, plan_routes
from manor.model.network.service_map import ServiceMap
from manor.verwalter.errors import Errors
from manor.verwalter.render.service_map import ServiceMapWriter
from tests.waiting import wait_until


def test_lithos_reads_the_standby_file_until_the_disk_works_again(tmp_path):
    storage, errors = tmp_path / "var/lib/verwalter", Errors()
    (tmp_path / "run/verwalter").mkdir(parents=True)
    config = MasterConfig(runtime_dir=str(tmp_path), services_file=str(storage / "services.json"))
    router, writer = Router(config, Places.of(config, tmp_path / "master.yaml")), ServiceMapWriter(storage, "a", errors)

    async def publish(address, *, disk_fails):
        writer.want(SimpleNamespace(data={"network": {"version": 1, "nodes": {"a": {"address": address}}}}))
        await asyncio.to_thread(wait_until, lambda: ("disk" in errors) == disk_fails)
        assert address in router._map_file().read_text()

    async def story():
        writing = asyncio.create_task(writer.run())
        await publish("10.0.0.1", disk_fails=True)
        storage.mkdir(parents=True)
        await publish("10.0.0.2", disk_fails=False)
        writing.cancel()

    asyncio.run(story())


def test_the_map_is_flushed_to_the_disk_only_when_a_copy_becomes_quiet(tmp_path, monkeypatch):
    flushes = []
    monkeypatch.setattr("os.fsync", flushes.append)
    writer, flushed = ServiceMapWriter(tmp_path, "a", Errors()), []
    for quiet in ({}, {"staging": ["a"]}, {"staging": []}, {}):
        flushes.clear()
        writer._write(json.dumps({"version": 1, "quiet": quiet}).encode())
        flushed.append(bool(flushes))
    assert flushed == [False, True, False, False]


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
            await asyncio.to_thread(wait_until, lambda wanted=wanted: endpoints() == [wanted])
            alive.symmetric_difference_update({"b"})
        writing.cancel()

    asyncio.run(story())


def address_on(host):
    return str(node_subnet(MasterConfig(), "abc".index(host))[2])


READY_ON_A = Record(
    name="shop/web-a.0", owner="master", config="", id="1", boot_id="", state="running", ready_at=1.0,
    address=address_on("a"), link_group=1,
)  # fmt: skip


def network_of_site(**weights):
    """Return the map of the nodes a, b and c. Each keyword gives one of them an instance of the site."""
    nodes = {host: {"address": f"10.0.0.{number + 1}", "subnet": number} for number, host in enumerate("abc")}
    backends = {
        host: {"entries": ["web-a"], "ready_addresses": [address_on(host)], weight: 1}
        for host, weight in weights.items()
    }
    web = {"sandbox": "shop", "number": 5, "ports": {"80/tcp": 61234}, "networks": ["default"], "backends": backends}
    return {"version": 1, "node": "a", "tunnel_port": 61001, "nodes": nodes, "services": {"shop/web": web}}


def routed_hosts(services, records=()):
    """Return the nodes that get a's new connections: to the declared port, and to all others."""
    routes = plan_routes(MasterConfig(), services, records)
    hosts = {address_on(host): host for host in "abc"} | {node.address: host for host, node in services.nodes.items()}
    (endpoints,) = [endpoints for frontend, endpoints in routes.frontends.items() if frontend.port == 80]
    (pool,) = routes.pools.values()
    return "".join(hosts[address] for address, _ in endpoints), "".join(hosts[address] for address in pool.targets)


@pytest.mark.parametrize(
    ("weights", "silent", "expected"),
    [
        ({"a": "ready", "b": "ready", "c": "ready"}, "", "abc"),
        ({"a": "ready", "b": "ready", "c": "ready"}, "bc", "a"),
        ({"a": "standby", "b": "ready"}, "b", "a"),
        ({"b": "ready", "c": "ready"}, "b", "c"),
        ({"b": "ready", "c": "standby"}, "b", "c"),
        ({"b": "ready", "c": "ready"}, "bc", "bc"),
    ],
)
def test_a_silent_node_gets_new_connections_only_as_the_last_resort(weights, silent, expected):
    network = network_of_site(**weights)
    for host in silent:
        network["nodes"][host]["silent"] = True
    services = msgspec.convert(network, ServiceMap)
    records = [READY_ON_A] if "a" in weights else []
    assert routed_hosts(services, records) == (expected, expected)
    routes = plan_routes(MasterConfig(), services, records)
    assert [pool.addresses for pool in routes.pools.values()] == [[address_on(host) for host in weights]]
    assert not routes.dead and not routes.dead_subnets, "open connections stay"


def test_routes_follow_the_nodes_own_view_also_after_a_restart_without_a_schedule(tmp_path):
    silent = set()

    async def expect(begin, *steps):
        writer = ServiceMapWriter(tmp_path, "a", Errors(), silent_hosts=lambda: silent)
        begin(writer)
        writing = asyncio.create_task(writer.run())
        for hosts, expected in steps:
            silent.clear()
            silent.update(hosts)
            await asyncio.to_thread(wait_until, lambda expected=expected: routed() == (expected, expected))
        writing.cancel()

    def routed():
        services = read_service_map(tmp_path / "services.json")
        return services.services and routed_hosts(services)

    schedule = SimpleNamespace(data={"network": network_of_site(b="ready", c="ready")})
    asyncio.run(expect(lambda writer: writer.want(schedule), ("", "bc"), ("b", "c")))
    asyncio.run(expect(ServiceMapWriter.resume, ("c", "b"), ("", "bc")))
