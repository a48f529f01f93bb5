"""Links between network namespaces that belong to the test alone."""

from __future__ import annotations

import json
import os
import socket
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

import pytest

from manor.host.kernel import mounts, namespaces, netlink, vxlan
from manor.host.kernel.rtnetlink import Change, change_route
from tests.host.kernel.own_namespaces import in_own_namespaces

pytestmark = pytest.mark.system

T = TypeVar("T")


def between_two_namespaces(story: Callable[[int], T]) -> T:
    """Call the story in a new network namespace, with the descriptor of one more."""

    def inside() -> T:
        mounts.mount("sysfs", "/sys", "sysfs")  # that of the new namespace
        fd = namespaces.new_network_namespace()
        try:
            return story(fd)
        finally:
            os.close(fd)

    return in_own_namespaces(inside, namespaces.NEWNS | namespaces.NEWNET)


def test_a_bridged_namespace_is_reached_by_address() -> None:
    def story(other: int) -> tuple[bytes, list[str], list[str], str, str]:
        netlink.create_bridge("br0", "10.77.0.254/24")
        netlink.create_veth("li_a_0001", "li-a-0001", other, "br0")
        mac = "02:ca:02:f9:b5:ae"
        netlink.configure(other, "li-a-0001", "10.77.0.1/24", mac=mac, gateway="10.77.0.254")
        listening = namespaces.in_network_namespace(other, lambda: socket.create_server(("10.77.0.1", 80)))
        with socket.create_connection(("10.77.0.1", 80), timeout=120):
            connection, (peer, _) = listening.accept()
            connection.close()
            listening.close()
        names = namespaces.in_network_namespace(other, netlink.link_names)
        routes = namespaces.in_network_namespace(other, netlink.routes_ipv4)
        address = namespaces.in_network_namespace(other, lambda: mac_of("li-a-0001"))
        return peer.encode(), names, sorted(routes), address, netlink.routes_ipv4()[0]

    peer, names, routes, address, own_route = between_two_namespaces(story)
    assert peer == b"10.77.0.254"
    assert names == ["lo", "li-a-0001"]
    assert routes == ["0.0.0.0/0", "10.77.0.0/24"]
    assert address == "02:ca:02:f9:b5:ae"
    assert own_route == "10.77.0.0/24"


def mac_of(name: str) -> str:
    """By a packet socket: the namespace's sysfs is not mounted here."""
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as one:
        one.bind((name, 0))
        return ":".join(f"{byte:02x}" for byte in one.getsockname()[4])


def test_an_ipv6_address_can_be_used_at_once() -> None:
    def story(other: int) -> int:
        netlink.create_veth("li_b", "li-b", other)
        netlink.configure(other, "li-b", "fd00::a:1/64")
        with namespaces.in_network_namespace(
            other, lambda: socket.create_server(("fd00::a:1", 0), family=socket.AF_INET6)
        ) as server:
            return int(server.getsockname()[1])

    assert between_two_namespaces(story) > 0


def test_loopback_alone_is_brought_up() -> None:
    def story(other: int) -> bool:
        netlink.configure(other, "lo")

        def talk() -> bool:
            with socket.create_server(("127.0.0.1", 0)) as server:
                socket.create_connection(server.getsockname(), timeout=120).close()
            return True

        return namespaces.in_network_namespace(other, talk)

    assert between_two_namespaces(story)


def test_a_link_is_deleted_with_its_peer_and_once() -> None:
    def story(other: int) -> list[object]:
        netlink.create_veth("li_c", "li-c", other)
        return [
            netlink.delete_link("li_c"),
            netlink.delete_link("li_c"),
            namespaces.in_network_namespace(other, netlink.link_names),
        ]

    assert between_two_namespaces(story) == [True, False, ["lo"]]


def test_a_link_changes_its_bridge() -> None:
    def story(other: int) -> list[str]:
        netlink.create_bridge("br1")
        netlink.create_bridge("br2")
        netlink.create_veth("li_d", "li-d", other, "br1")
        seen = []
        for bridge in ("br2", None, "br1"):
            netlink.set_master("li_d", bridge)
            master = Path("/sys/class/net/li_d/master")
            seen.append(os.path.basename(os.readlink(master)) if master.exists() else "")
        return seen

    assert between_two_namespaces(story) == ["br2", "", "br1"]


def test_what_fails_leaves_nothing_and_is_told_as_an_os_error() -> None:
    def story(other: int) -> list[str]:
        netlink.create_bridge("br0")
        failures = []
        for attempt in (
            lambda: netlink.create_bridge("br0"),
            lambda: netlink.create_veth("li_e", "li-e", other, "no-bridge"),
            lambda: netlink.create_bridge("br3", "10.0.0.1/24 "),
            lambda: netlink.configure(other, "no-link", "10.0.0.1/24"),
            lambda: netlink.delete_link("sixteen-bytes-ab"),
        ):
            try:
                attempt()
            except (OSError, ValueError) as error:
                failures.append(str(error))
        assert netlink.link_names() == ["lo", "br0"]
        return failures

    assert between_two_namespaces(story) == [
        "[Errno 17] File exists: 'br0'",
        "[Errno 19] No such device: 'no-bridge'",
        "'10.0.0.1/24 ' does not appear to be an IPv4 or IPv6 interface",
        "[Errno 19] No such device: 'no-link'",
        "[Errno 22] the name of a link has 1 to 15 bytes: 'sixteen-bytes-ab'",
    ]


def test_an_exception_in_another_namespace_comes_back() -> None:
    def story(other: int) -> str:
        def fail() -> None:
            raise RuntimeError("from inside")

        with pytest.raises(RuntimeError, match="from inside"):
            namespaces.in_network_namespace(other, fail)
        return "back"

    assert between_two_namespaces(story) == "back"


def shown(command):
    """What iproute2 reads back from the kernel."""
    program, *words = command.split()
    return json.loads(subprocess.run([program, "-json", "-details", *words], capture_output=True, check=True).stdout)


def test_ports_routes_and_groups_are_as_requested():
    def story(other):
        netlink.create_bridge("br0", mac="02:ff:00:00:00:01")
        netlink.create_veth("port", "eth1", other, "br0", isolated=True)
        netlink.create_routed_veth("routed", "eth0", other, "10.2.0.2", "10.2.0.1", 77)
        for _ in range(2):
            netlink.route_to_loopback(["10.3.0.0/16"], source="10.2.0.1")
        change_route(Change.ADD, "10.9.9.9", None)
        return {link["ifname"]: link for link in shown("ip link")}, shown("ip route")

    links, routes = between_two_namespaces(story)
    assert links["br0"]["address"] == "02:ff:00:00:00:01"
    assert links["port"]["linkinfo"]["info_slave_data"]["isolated"] is True
    assert (links["routed"]["group"], links["routed"]["address"]) == ("77", "02:4d:0a:02:00:02")
    assert [tuple(map(route.get, ("type", "dst", "dev", "scope", "prefsrc"))) for route in routes] == [
        ("unicast", "10.2.0.2", "routed", "link", None),
        ("unicast", "10.3.0.0/16", "lo", "link", "10.2.0.1"),
        ("unreachable", "10.9.9.9", None, "global", None),
    ]


def test_a_tunnel_follows_peers_that_move_and_leave():
    local, moving, leaving = (vxlan.Endpoint(f"10.1.0.{n}", f"10.4.{n}.1", f"10.4.{n}.0/24") for n in (1, 2, 3))

    def story(_other):
        vxlan.create_link("vx", local, vni=5, port=4790, mtu=1400)
        vxlan.add_peers("vx", [moving, leaving])
        vxlan.add_peers("vx", [moving._replace(outer="10.1.0.9")])
        for _ in range(2):
            vxlan.remove_peer("vx", leaving)
        return list(
            map(shown, ("ip link show vx", "ip route", "ip neigh show nud permanent", "bridge fdb show dev vx"))
        )

    (link,), (route,), (neighbour,), (entry,) = between_two_namespaces(story)
    options = link["linkinfo"]["info_data"]
    assert (link["mtu"], *map(options.get, ("id", "local", "port", "learning"))) == (1400, 5, "10.1.0.1", 4790, False)
    assert (route["dst"], route["gateway"], route["flags"]) == ("10.4.2.0/24", "10.4.2.1", ["onlink"])
    assert (neighbour["dst"], neighbour["lladdr"]) == ("10.4.2.1", moving.mac)
    assert (entry["mac"], entry["dst"]) == (moving.mac, "10.1.0.9")
