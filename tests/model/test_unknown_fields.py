"""What a newer node adds does not disturb an older reader, and survives where a document is stored or passed on."""

import msgspec

from manor.model import schedule
from manor.model.responses import NodeInfo, RoleInfo
from manor.model.schedule_parts import RolePart, Schedule
from manor.model.views.services import ClusterServices

LATER = {"later": {"list": [1, 2.5, None]}}
ENTRY = {"daemon": "web", "version": "v1", "instances": 1, **LATER}
DATA = {
    "roles": {"shop": {"sandbox": "own", "version": "v1", "jobs": {"mail": {"schedule": "@daily", **LATER}}, **LATER}},
    "nodes": {"a": {"roles": {"shop": {"daemons": {"web-a": ENTRY}, **LATER}}, **LATER}},
    "network": {"generation": 3, "services": {"shop/web": {"backends": {"a": {"ready": 1, **LATER}}, **LATER}}},
    **LATER,
}


def envelope(data):
    return schedule.Envelope(hash=schedule.hash_of(data), timestamp=1, origin="a", epoch=1, data=data)


def test_a_schedule_keeps_them_when_it_is_read_stored_and_passed_on():
    text = schedule.encode(envelope(DATA))
    received = schedule.decode(text, source="a", bytes_max=10_000)
    assert Schedule(received.data).roles["shop"].jobs["mail"].schedule == "@daily"
    assert Schedule(received.data).network.services["shop/web"].backends["a"].ready == 1
    assert schedule.encode(received) == text

    base = envelope({"roles": {"shop": {"version": "v0"}}})
    patch = msgspec.json.encode(schedule.as_patch(received, base))
    assert schedule.decode(patch, source="a", bytes_max=10_000, base=base).data == DATA


def test_responses_with_them_are_understood():
    instances = {"own/web-a.0": {"state": "ready", "since": 1, **LATER}}
    report = {"id": "a", "hostname": "a", "at": 1, "instances": instances, **LATER}
    nodes = msgspec.convert({"a": {"report": report, **LATER}}, dict[str, NodeInfo])
    assert ClusterServices(Schedule(DATA), nodes).services("shop")["web"].state == "running"
    assert msgspec.convert({"update": {"to": "v2", **LATER}, **LATER}, RoleInfo).update.to == "v2"


def test_a_value_of_another_type_counts_as_absent():
    data = {"roles": {"shop": {"version": "v1", "sandbox": 7, "per_node": {"web": 1}}, "odd": []}, "network": "none"}
    assert Schedule(data).roles == {"shop": RolePart(version="v1"), "odd": RolePart()}
    assert Schedule(data).role("missing") == RolePart()
    assert (Schedule(data).sandbox_of("shop"), Schedule(DATA).sandbox_of("shop")) == ("shop", "own")
    assert Schedule(data).network.generation is None
