"""Which nodes the self-test joins, and how its services fit into their maps."""

import pytest

from manor.deploy.provision.proof_plan import agreeing_nodes, plan_services, split_into_groups
from manor.lithos.network.temporary_services import merge_maps
from manor.lithos.self_test.protocol import View
from manor.model.network.service_map import ClusterNode, ServiceMap

ADDRESSES = {"a": "192.0.2.1", "b": "192.0.2.2", "c": "192.0.2.3"}
NODES = {name: ClusterNode(address=address) for name, address in ADDRESSES.items()}


@pytest.mark.parametrize("count", [3, 6, 11, 1000])
def test_every_node_has_two_to_four_peers(count):
    groups = split_into_groups(range(count))
    assert sorted(name for group in groups for name in group) == list(range(count))
    assert set(map(len, groups)) <= {3, 4, 5}


@pytest.mark.parametrize("entry", [{}, {"c": ClusterNode(address="192.0.2.3", dead=True)}, {"c": NODES["a"]}])
def test_a_node_that_is_missing_dead_or_moved_in_the_map_is_left_out(entry):
    view = View(nodes={"a": NODES["a"], "b": NODES["b"]} | entry)
    assert agreeing_nodes(dict.fromkeys("abc", view), ADDRESSES) == ["a", "b"]


def test_a_node_without_the_map_of_the_others_is_left_out():
    assert agreeing_nodes({"a": View(), "b": View(nodes=NODES), "c": View(nodes=NODES)}, ADDRESSES) == ["b", "c"]


def test_the_test_takes_nothing_from_a_real_service():
    unaware = plan_services({"a": View()}, ADDRESSES)
    (service,) = unaware.services.values()
    real = ServiceMap(version=1, services={"shop/web": service})
    assert merge_maps(real, unaware) == real
    aware = plan_services({"a": View(numbers=[service.number], ports=list(service.ports.values()))}, ADDRESSES)
    assert len(merge_maps(real, aware).services) == 2
