"""The typed schedule decodes each part once, and takes the safe side where a part cannot be read."""

import msgspec
import pytest

from manor.model.responses import NodeMode
from manor.model.round_input import InputNode
from manor.model.schedule import Envelope
from manor.model.schedule_parts import Schedule
from manor.model.views.listings import describe_nodes, describe_roles, list_instances
from manor.model.views.volumes import users_of
from manor.verwalter.decoded_schedule import decode_schedule

SLOT = {"version": "v1", "daemons": {"db": {"image": "db.1", "config": "/db.yaml", "volumes": ["data"]}}}
STATE = {"version": "v1", "version_ts": 5, "slots": {"a": SLOT}}


def with_state(**state):
    return Schedule({"roles": {"shop": {"sandbox": "shop"}}, "state": state})


@pytest.mark.parametrize(
    ("sandbox", "name"), [({}, "site/web.0"), ({"sandbox": "own"}, "own/web.0"), ({"sandbox": None}, "web.0")]
)
def test_an_entry_of_a_custom_scheduler_needs_no_fields(sandbox, name):
    nodes = {"a": {"roles": {"site": {"daemons": {"web": {}, "odd": 3, "none": {"instances": "two"}}}}}}
    [instance] = list_instances(Schedule({"roles": {"site": {"version": 7, **sandbox}}, "nodes": nodes}), {})
    assert (instance.name, instance.daemon, instance.version) == (name, "web", "7")


@pytest.mark.parametrize("value", [None, 3, "text", [1], {"shop": [1]}, {"shop": {"slots": 1}, "_cluster": 2}])
def test_a_custom_scheduler_may_use_state_and_network_for_anything(value):
    schedule = Schedule({"roles": {"shop": {"version": "v1"}}, "state": value, "network": value})
    assert describe_roles(schedule, {}, ())["shop"].version == "v1"
    assert (schedule.state_of("shop"), schedule.partial_state_of("shop").slots) == (None, {})
    assert (schedule.routes, schedule.allowed_domains, schedule.pins) == ([], {}, {})


def test_a_later_value_in_one_field_of_a_state_does_not_hide_the_others():
    schedule = with_state(shop=STATE | {"data_check": {"stage": "later"}})
    assert schedule.state_of("shop") is None
    assert schedule.partial_state_of("shop") == with_state(shop=STATE).state_of("shop")
    assert users_of(schedule, "shop/data") == ["shop/db"]


def test_a_volume_does_not_look_unused_because_its_records_are_unreadable():
    schedule = with_state(shop={"slots": {"a": 1}}, _cluster={"volumes": {"shop/data": 1}, "volume_operations": [1]})
    for read in (lambda: schedule.pins, lambda: schedule.operations, lambda: users_of(schedule, "shop/data")):
        with pytest.raises(msgspec.ValidationError):
            read()
    assert schedule.sandbox_of("shop") == "shop"


def test_the_daemon_decodes_a_part_once_for_each_schedule():
    first, second = (
        Envelope(hash="", timestamp=1, origin="a", epoch=1, data={"state": {"shop": STATE | {"version": version}}})
        for version in ("v1", "v2")
    )
    assert decode_schedule(first).state_of("shop") is decode_schedule(first).state_of("shop")
    assert decode_schedule(second).state_of("shop").version == "v2"
    assert not decode_schedule(None)


@pytest.mark.parametrize(
    ("stored", "shown"),
    [
        ({"mode": "drain", "ts": 5, "until_ts": 9}, NodeMode(mode="drain", since=5, until=9)),
        ({"mode": "maintenance"}, NodeMode(mode="maintenance")),
        ({"mode": "cordon", "ts": 5}, NodeMode(mode="cordon", since=5)),
        (None, NodeMode(mode="active")),
    ],
)
def test_a_node_shows_the_mode_that_a_custom_or_newer_scheduler_stored(stored, shown):
    nodes = describe_nodes({"a": InputNode(state="alive")}, with_state(_cluster={"modes": {"a": stored}}))
    assert nodes["a"].mode == shown
