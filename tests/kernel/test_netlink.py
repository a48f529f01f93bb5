"""Links between network namespaces that belong to the test alone."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

import pytest

from manor.kernel import mounts, namespaces, netlink
from tests.kernel.own_namespaces import in_own_namespaces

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
