"""The README's commands on imitations of rented servers, and a reboot of all of them under load."""

import ipaddress
import json

import pytest

from tests.cli.demo.internet import rented_servers
from tests.cli.demo.machines import rebooting
from tests.cli.demo.servers import AWS, DIGITALOCEAN, HARDENED, HETZNER, HOME, ORACLE
from tests.docs.procedures import Computer
from tests.system.busy_site import PAGE, fetch, requests_during_reboots, write_site

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(1200)]

WIREGUARD = None


def case(profiles, network, *, in_ci=False):
    name = "-".join(dict.fromkeys(profile.name for profile in profiles))
    return pytest.param(profiles, network, id=name, marks=() if in_ci else pytest.mark.example)


def set_up_and_deploy(cluster, directory):
    operator = Computer(cluster, directory, write_site(directory / "site"))
    operator.manor("setup", *cluster.names)
    operator.manor("deploy")
    return operator


@pytest.mark.parametrize(
    ("profiles", "network"),
    [
        case([HETZNER] * 2, "10.0.0.0/16"),
        case([AWS] * 2, "172.31.16.0/20"),
        case([DIGITALOCEAN] * 2, "10.114.0.0/20"),
        case([ORACLE] * 2, "10.1.0.0/24"),
        case([HARDENED] * 2, WIREGUARD),
        case([AWS, ORACLE, HOME], WIREGUARD, in_ci=True),
    ],
)
def test_a_site_is_served_by_every_node_over_a_private_path(profiles, network, tmp_path):
    with rented_servers(*profiles) as cluster:
        operator = set_up_and_deploy(cluster, tmp_path)
        for row in json.loads(operator.manor("node", "--json").stdout):
            if network is WIREGUARD:
                assert f" {row['address']}/" in cluster.run(row["name"], "ip", "address", "show", "manor0")
            else:
                assert ipaddress.ip_address(row["address"]) in ipaddress.ip_network(network)
        for name in cluster.names * 4:
            assert fetch(cluster.connect_from_outside(name, 80)) == PAGE


@pytest.mark.example
def test_nodes_behind_nat_find_each_other_after_a_reboot(tmp_path):
    with rented_servers(HETZNER, ORACLE, HOME) as cluster:
        operator = set_up_and_deploy(cluster, tmp_path)
        with rebooting(cluster), requests_during_reboots(cluster, cluster.connect_from_outside, [80]):
            operator.manor("node", "reboot", "--all")
