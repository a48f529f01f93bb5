"""The service map that the leader derives from a schedule and the node reports."""

import msgspec
import pytest

from manor.lithos import process_config as lithos
from manor.model.ingress.routes import scheduled_routes
from manor.verwalter.scheduler.services import DRAINING_MS, MOVED_PORT_MS, service_map
from tests.verwalter.scheduler.inputs import input_of

DB = {"shop": {"services": {"db": {"listen": [5432, "5432/tcp", "53/udp"]}}}}


def node(state="alive", **instances):
    report = {"instances": {f"shop/db-{slot}.0": {"state": one} for slot, one in instances.items()}}
    return {"address": "10.0.0.1", "state": state, "report": report}


def derive(roles=DB, nodes=None, slots="a", parents=(), now=0, **part):
    part["daemons"] = {f"db-{slot}": {"daemon": "db", "slot": slot} for slot in slots}
    data = {"roles": roles, "nodes": {host: {"roles": {"shop": part}} for host in nodes or ()}}
    found = service_map(
        data, input_of({"nodes": nodes or {}, "parents": [{"network": one} for one in parents], "now": now})
    )
    if found:
        msgspec.convert(found, lithos.ServiceMap)  # lithos accepts it
    return found


def backends(network):
    return network["services"]["shop/db"].get("backends", {})


def weights(**nodes):
    return {host: one.get("ready", 0) for host, one in backends(derive(nodes=nodes)).items()}


def many(prefix, roles):
    return {f"{prefix}{n}": {"services": {f"s{i}": {"listen": [80]} for i in range(100)}} for n in range(roles)}


def test_only_ready_instances_on_healthy_nodes_get_traffic():
    ready, suspect = node(a="ready"), node("suspect", a="ready")
    assert weights(w=ready, x=node(a="starting"), y=suspect, z=node("dead", a="ready")) == {"w": 1, "x": 0, "y": 0}
    assert weights(x=node(a="starting"), y=suspect) == {"x": 0, "y": 1}


def test_a_service_that_has_no_other_node_keeps_its_dead_one_as_a_backend():
    network = derive(nodes={"x": node(a="ready")})
    for _ in range(2):
        network = derive(nodes={"x": node("dead")}, slots="", parents=[network])
        assert backends(network) == {"x": {"entries": ["db-a"]}} and network["nodes"]["x"]["dead"]
    assert list(backends(derive(nodes={"x": node("dead"), "y": node()}, parents=[network]))) == ["y"]
    assert backends(derive(nodes={"y": node()}, slots="", parents=[network])) == {}, "it was forgotten"


def test_a_new_leader_without_reports_changes_nothing():
    first = derive(nodes={"x": node(a="ready")})
    assert derive(nodes={"x": {**node(), "report": None}}, parents=[first], now=5000) == first
    assert list(first["services"]["shop/db"]["ports"]) == ["53/udp", "5432/tcp"]


def test_the_old_side_of_an_update_drains_and_the_hidden_side_gets_nothing():
    both = {"x": node(a="ready", b="ready")}
    blue = derive(nodes=both, slots="ab", hidden="b")
    assert backends(blue) == {"x": {"entries": ["db-a"], "ready": 1}}
    green = derive(nodes=both, slots="ab", hidden="a", parents=[blue], now=7)
    assert backends(green) == {"x": {"entries": ["db-b"], "ready": 1, "draining": {"db-a": 7}}}
    for nodes, now in ((both, 7 + DRAINING_MS), ({"x": node(b="ready")}, 8)):
        assert "draining" not in backends(derive(nodes=nodes, slots="b", parents=[green], now=now))["x"]


@pytest.mark.parametrize("has_report", [True, False])
def test_a_removed_instance_goes_on_serving_while_its_node_cannot_be_told(has_report):
    silent = {"x": node("unmanaged", a="ready") | ({} if has_report else {"report": None})}
    network = derive(nodes={"x": node(a="ready")})
    for now in (7, 7 + 10 * DRAINING_MS):
        network = derive(nodes=silent, slots="", parents=[network], now=now)
        assert backends(network) == {"x": {"draining": {"db-a": 7}}}
    assert backends(derive(nodes={"x": node()}, slots="", parents=[network], now=now)) == {}


def test_addresses_and_ports_stay_unique_and_stable_when_partitions_merge():
    left, right = derive(many("z", 10)), derive(many("a", 10))
    merged = derive(many("z", 10) | many("a", 10), parents=[left, right])["services"]
    assert len(merged) == 2000 and all(merged[name] == one for name, one in left["services"].items())


def test_running_out_of_node_ports_spares_existing_services():
    before = derive()
    after = derive(many("a", 46) | DB, parents=[before])
    assert after["services"]["shop/db"] == before["services"]["shop/db"]
    assert len(after["errors"]) == 4602 - len(lithos.NODE_PORTS)


@pytest.mark.parametrize(
    ("service", "reason"),
    [
        ({"listen": ["80/sctp"]}, "is not a port"),
        ({"listen": [80], "aliases": ["x\n10.0.0.9 db"]}, "is not a host name"),
        ({"listen": list(range(1, 258))}, "at most 256"),
    ],
)
def test_a_mistake_stays_in_its_role(service, reason):
    network = derive({"blog": {"services": {"web": service}}} | DB)
    assert list(network["services"]) == ["shop/db"] and reason in network["errors"]["blog"]


def test_template_variables_of_the_same_names_are_left_alone():
    assert derive({"a": {"services": ["x"], "networks": ["10.0.0.0/8"]}, "b": {"services": {"x": {"port": 1}}}}) == {}


def test_a_service_with_networks_needs_no_port_and_lists_its_instances():
    roles = {"shop": {"services": {"db": {"listen": [], "networks": ["back"]}}}}
    nodes = {"a": node(a="ready"), "b": node(a="starting")}
    for number, host in enumerate(nodes.values()):
        host["report"]["instances"]["shop/db-a.0"]["overlay_address"] = f"10.216.{number}.9"
    first = derive(roles, nodes)
    assert backends(first)["a"]["ready_addresses"] == ["10.216.0.9"]
    assert backends(first)["b"] == {
        "entries": ["db-a"],
        "starting_addresses": ["10.216.1.9"],
        "names": {"shop-db-2": "10.216.1.9"},
    }
    assert first["nodes"]["a"]["subnet"] != first["nodes"]["b"]["subnet"]

    first["tunnel_port"], first["nodes"]["a"]["subnet"] = 61001, 0
    unreported = {name: {**host, "report": None} for name, host in nodes.items()}
    assert derive(roles, unreported, parents=[first]) == first, "a new leader changes nothing"
    replaced = derive(roles, nodes, slots="b", parents=[first])
    assert backends(replaced)["a"]["draining_addresses"] == ["10.216.0.9"]
    without = derive(DB, nodes, parents=[first])
    assert "tunnel_port" not in without and "subnet" not in without["nodes"]["a"]


def test_a_node_that_was_suspect_gets_its_traffic_back_without_a_report():
    network, seen = derive(nodes={"x": node(a="ready"), "y": node(a="ready")}), []
    for state in ("alive", "suspect", "suspect", "unmanaged"):
        network = derive(nodes={"x": node(a="ready"), "y": node(state) | {"report": None}}, parents=[network])
        seen.append(backends(network)["y"].get("ready", 0))
    assert seen == [1, 0, 0, 1]


def test_an_instance_that_failed_on_a_suspect_node_does_not_get_traffic_back():
    network = {}
    for one in (node("suspect", a="ready"), node("suspect", a="starting"), node("unmanaged") | {"report": None}):
        network = derive(nodes={"x": node(a="ready"), "y": one}, parents=[network])
    assert backends(network)["y"] == {"entries": ["db-a"]}


def test_starting_instances_get_traffic_only_until_one_has_been_ready():
    roles = {"shop": {"services": {"db": {"listen": [80], "networks": ["default"]}}}}
    parents, found = [], []
    for slot, state in [("a", "starting"), ("b", "starting"), ("b", "ready"), ("b", "starting"), ("a", "starting")]:
        parents = [derive(roles, {"x": node(**{slot: state})}, slots=slot, parents=parents)]
        found.append(parents[0]["services"]["shop/db"].get("never_ready", False))
    assert found == [True, True, False, False, False]


@pytest.mark.parametrize("later", [{}, {"path": "/private"}])
def test_a_removed_allow_list_lasts_while_a_404_can_be_repeated_on_the_old_release(later):
    def protection(network):
        routes = scheduled_routes({"network": network})
        return {route.address: route.options.allow[0] for route in routes if route.is_protected}

    def derive_with(route, slots, parent=None, **old):
        routes = [{"domain": "a.test", "port": 80} | keys for keys in ({}, route)]
        host = node(a="ready", b="ready")
        for number, instance in enumerate(host["report"]["instances"].values()):
            instance["overlay_address"] = f"10.216.0.{number + 2}"
        host["report"]["instances"]["shop/db-a.0"] |= old
        roles = {"shop": {"services": {"db": {"listen": [80], "networks": ["front"], "routes": routes}}}}
        return derive(roles, {"x": host}, slots, [parent] if parent else [])

    both = derive_with({"path": "/private", "allow": ["192.0.2.1"]}, "ab")
    draining = derive_with(later, "b", both, state="stopping")
    assert protection(draining) == protection(derive_with(later, "b", draining)) == {"a.test/private": "192.0.2.1"}
    assert "errors" not in draining
    assert protection(derive_with(later, "b", draining, state="stopping", drained=True)) == {}
    widened = derive_with({"path": "/private", "allow": ["192.0.2.0/24"]}, "b", both, state="stopping")
    assert protection(widened) == {"a.test/private": "192.0.2.1/32"}


def test_compress_is_stored_where_an_older_node_does_not_stumble_over_it():
    routes = [{"domain": "a.test", "path": "/plain", "port": 80}, {"domain": "b.test", "port": 80, "compress": True}]
    network = derive({"shop": {"services": {"db": {"listen": [80], "routes": routes}}}}, {"x": node(a="ready")})
    assert "compress" not in str(network["extended_ingress"])
    found = {route.domain: route.options.compress for route in scheduled_routes({"network": network})}
    assert found == {"a.test": False, "b.test": True}


def test_a_moved_port_outlasts_its_update_while_the_ingress_reloads():
    network = derive(
        {"shop": {"services": {"db": {"listen": [], "moved_ports": [{"old": 1, "new": 2}], "publish": ["80:1"]}}}}
    )
    node_ports = network["services"]["shop/db"]["ports"]
    updated = {"shop": {"services": {"db": {"listen": [], "publish": ["80:2"]}}}}
    for elapsed_ms, ports in ((0, [1, 2]), (MOVED_PORT_MS - 1, [1, 2]), (MOVED_PORT_MS, [2])):
        network = derive(updated, parents=[network], now=100_000 + elapsed_ms)
        service = network["services"]["shop/db"]
        assert service["ports"] == {f"{port}/tcp": node_ports[f"{port}/tcp"] for port in ports}
        assert service["request_ports"] == ports
        assert ("moved_ports" in service) == (1 in ports)
