"""The names that the leader gives to single instances."""

from manor.model.network.service_map import Backend, Service
from manor.model.reports import Instance
from manor.verwalter.scheduler.instance_names import with_instance_names


def instance(hostname, address):
    return Instance(state="starting", since=0, hostname=hostname, overlay_address=address)


def test_replicas_are_numbered_across_nodes_and_keep_their_names_through_an_election():
    backends = {"a": Backend(entries=("web-b",)), "b": Backend(entries=("web-b",), draining={"web-a": 1})}
    service = Service(sandbox="shop", number=1, ports={}, backends=backends)
    placed = {"a": {"web-b": range(2)}, "b": {"web-b": range(1)}}
    reports = {
        "a": {"shop/web-b.1": instance("second", "10.216.0.3")},
        "b": {"shop/web-b.0": instance("third", "10.216.2.2"), "shop/web-a.0": instance("old", "10.216.2.3")},
    }
    named = with_instance_names("shop/web", service, None, placed, reports)
    assert named.backends["a"].names == {"shop-web-1": None, "shop-web-2": "10.216.0.3", "second": "10.216.0.3"}
    assert named.backends["b"].names == {"shop-web-3": "10.216.2.2", "third": "10.216.2.2", "old": "10.216.2.3"}
    assert with_instance_names("shop/web", service, named, placed, reports | {"a": None}) == named
