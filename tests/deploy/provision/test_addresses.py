"""The address of a node, from what the real script finds in a network namespace like a rented server's."""

import subprocess

import pytest

from manor.deploy.provision.addresses import choose_address, ipv6_problems, route_target
from manor.deploy.provision.preflight import FACTS_SCRIPT, parse_facts
from tests.deploy.provision.test_setup_steps import facts

PUBLIC, PRIVATE, IPV6 = "192.0.2.2", "10.99.0.2", "2001:db8::2"
SERVER = f"""
ip link add eth0 up type veth peer private0 && ip link set private0 up
ip address add {PUBLIC}/24 dev eth0 && ip route add default via 192.0.2.254
ip address add {PRIVATE}/32 dev private0 && ip route add 10.99.0.0/24 dev private0
"""


@pytest.mark.system
@pytest.mark.parametrize(
    ("ssh_arrives_at", "member", "expected"),
    [
        (PRIVATE, None, PRIVATE),
        (IPV6, None, PUBLIC),
        (PUBLIC, "10.99.0.1", PRIVATE),
        (PRIVATE, "198.51.100.1", PUBLIC),
        (PUBLIC, "127.0.0.1", PUBLIC),
        (IPV6, "2001:db8::1", IPV6),
    ],
)
def test_a_new_node_gets_an_address_that_services_can_use(ssh_arrives_at, member, expected):
    members = {"first": member} if member else {}
    script = f"{SERVER}SSH_CONNECTION='client 1 {ssh_arrives_at} 22'{FACTS_SCRIPT}"
    command = ["unshare", "--net", "sh", "-euc", script, "sh", "", route_target(members, "second")]
    found = parse_facts("second", subprocess.check_output(command, text=True), 0)
    assert choose_address(found, members, ()) == expected


def test_a_member_keeps_its_address_while_it_has_it():
    found = facts("a", address=IPV6, route_source=PUBLIC)
    assert choose_address(found, {"a": PRIVATE}, [PUBLIC, PRIVATE]) == PRIVATE
    assert choose_address(found, {"a": PRIVATE}, [PUBLIC]) == PUBLIC


def test_ipv6_is_a_problem_from_the_second_node_on():
    assert not list(ipv6_problems([facts("a", address=IPV6)]))
    (problem,) = ipv6_problems([facts("a", address=IPV6), facts("b")])
    assert problem.startswith("a: ") and f"{IPV6}; add --encrypt" in problem
