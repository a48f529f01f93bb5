"""When a service map gets a new generation, and which one all nodes have confirmed."""

import pytest

from manor.lithos.process_config import Backend, Service, ServiceMap
from manor.verwalter.scheduler.generations import number_map
from tests.verwalter.scheduler.inputs import members_of

SERVING = Backend(entries=("web-a",), ready=2)


def services(backend):
    return {"shop/web": Service(sandbox="shop", number=1, ports={}, backends={"a": backend})}


PARENT = ServiceMap(version=1, services=services(SERVING), generation=5)


@pytest.mark.parametrize(
    ("backend", "generation"),
    [
        (SERVING, 5),
        (Backend(entries=("web-a", "web-b"), ready=3), 5),
        (Backend(entries=("web-a",), ready=1), 6),
        (Backend(entries=("web-b",), ready=2, draining={"web-a": 1}), 6),
    ],
)
def test_the_generation_grows_when_an_instance_is_taken_out_of_use(backend, generation):
    assert number_map(services(backend), [PARENT], {})[0] == generation


@pytest.mark.parametrize(
    ("node", "expected"),
    [
        ({"report": {"routes_generation": 4}}, (5, 4)),
        ({"report": {"routes_generation": 9}}, (10, 5)),
        ({"report": {}}, (5, 0)),
        ({"report": None}, (5, 0)),
        ({"report": None, "state": "dead"}, (5, 5)),
    ],
)
def test_every_living_node_has_to_confirm(node, expected):
    assert (
        number_map(services(SERVING), [PARENT], members_of({"a": {"report": {"routes_generation": 5}}, "b": node}))
        == expected
    )


def test_the_generation_grows_when_a_service_comes_up():
    starting = ServiceMap(version=1, services=services(Backend(entries=("web-a",))), generation=5)
    assert number_map(starting.services, [starting], {})[0] == 5
    assert number_map(services(SERVING), [starting], {})[0] == 6
