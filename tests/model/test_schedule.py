"""Schedules: canonical JSON, hash, ancestry and shape validation."""

from __future__ import annotations

import asyncio
import hashlib
import json
import threading
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from manor.http.errors import HttpProblem
from manor.http.formats import Format
from manor.http.message import Request, Response
from manor.model.schedule import (
    ANCESTORS_MAX,
    KEPT,
    BadSchedule,
    Envelope,
    ScheduleCache,
    ancestors_of,
    as_patch,
    canonical,
    canonical_of_decoded,
    decode,
    differences,
    encode,
    hash_of,
    in_order,
    parse_result,
    patch_between,
    share_unchanged,
    true_parents,
)
from manor.model.schedule_parts import Schedule
from manor.verwalter.api.queries import DOWNLOADS_MAX, QueryHandlers
from manor.verwalter.scheduler.explain import summary
from tests.verwalter.election.scenario import Scenario
from tests.verwalter.election.simulation import World

JSON = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**53), 2**53) | st.floats(allow_nan=False, allow_infinity=False)
    | st.text(st.characters(exclude_categories=["Cs"])),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=5), inner, max_size=4),
    max_leaves=20,
)  # fmt: skip
MIB = 1024 * 1024


def envelope(data: dict[str, Any], timestamp: int = 1000, **changes: Any) -> Envelope:
    return Envelope(
        **{"hash": hash_of(data), "timestamp": timestamp, "origin": "aa", "epoch": 1, "data": data, **changes}
    )


def test_canonical_text_is_the_one_everybody_can_make() -> None:
    data = {"b": [1.0, 1, True, None], "a": 'é"\\\n\u0001/', "Z": {}}
    assert canonical(data) == b'{"Z":{},"a":"\xc3\xa9\\"\\\\\\n\\u0001/","b":[1.0,1,true,null]}'
    assert hash_of(data) == hashlib.sha256(canonical(data)).hexdigest()


@pytest.mark.parametrize("value", [float("nan"), float("inf"), "\ud800", {1, 2}])
def test_what_is_no_json_has_no_hash(value: object) -> None:
    with pytest.raises(BadSchedule, match="cannot be written as JSON"):
        hash_of({"a": value})


@settings(deadline=None, suppress_health_check=[HealthCheck.too_slow])  # a busy machine says nothing about schedules
@given(st.dictionaries(st.text(max_size=5), JSON, max_size=4))
def test_a_schedule_survives_the_network_whatever_it_holds(data: dict[str, Any]) -> None:
    try:
        sent = envelope(data)
    except BadSchedule:
        return  # half characters in keys
    assert decode(encode(sent), source="beta", bytes_max=MIB) == sent


def test_a_changed_schedule_a_short_hash_and_nonsense_are_refused() -> None:
    good = json.loads(encode(envelope({"a": 1})))
    for changes, match in (
        ({"data": {"a": 2}}, "its data hashes to"),
        ({"hash": "ab" * 20}, "its data hashes to"),
        ({"timestamp": "soon"}, "is not an envelope"),
    ):
        with pytest.raises(BadSchedule, match=match):
            decode(json.dumps({**good, **changes}).encode(), source="beta", bytes_max=MIB)
    with pytest.raises(BadSchedule, match=r"`scheduler\.max-schedule`"):
        decode(json.dumps(good).encode(), source="beta", bytes_max=10)


def test_what_changed_is_enough_for_who_has_the_rest() -> None:
    old, new = envelope({"a": 1, "b": {"c": [1], "d": 2}}), envelope({"a": 1, "b": {"c": [2], "e": 3}})
    sent = json.loads(encode(new))
    sent["patch"] = patch_between(old.data, sent.pop("data"))
    assert "a" not in sent["patch"]
    text = json.dumps(sent).encode()
    assert decode(text, source="beta", bytes_max=MIB, base=old) == new
    with pytest.raises(BadSchedule):  # the whole is asked for then
        decode(text, source="beta", bytes_max=MIB, base=envelope({"b": 1}))


def test_both_encoders_give_the_same_canonical_text():
    numbers = [
        sign * float(f"{digits}e{power}") for sign in (1, -1) for digits in (0, 1, 9.87) for power in range(-324, 308)
    ]
    keys = dict.fromkeys(map(chr, [0x1F600, 0xFFFF, 0x2028, *range(300, -1, -1)]))
    for value in (*numbers, 10**30, keys):
        for data in ({"a": value}, {"a": [value]}, {"b": 1, "a": value}):
            assert canonical_of_decoded(data) == canonical(data)
            assert canonical(decode(encode(envelope(data)), source="beta", bytes_max=MIB).data) == canonical(data)


def test_a_patch_can_set_null():
    old = envelope({"update": {"waits_for": "web", "gone": 1}, "same": {"a": 1}})
    new = envelope({"update": {"waits_for": None}, "role": {"rollback_to": None}, "same": {"a": 1}})
    sent = as_patch(new, old)
    assert decode(json.dumps(sent).encode(), source="beta", bytes_max=MIB, base=old) == new
    for nulls in ([["same", "a"]], [[]], 5):
        with pytest.raises(BadSchedule):
            decode(json.dumps({**sent, "nulls": nulls}).encode(), source="beta", bytes_max=MIB, base=old)
    assert hash_of(old.data) == old.hash


def test_successive_schedules_share_only_what_is_identical():
    old, new = ({"nodes": {"a": {"n": [1]}, "b": {"n": [value]}}} for value in (1, True))
    shared = share_unchanged(old, new)
    assert shared["nodes"]["a"] is old["nodes"]["a"]
    assert canonical(shared) == canonical(new)


def test_differences_say_what_changed_where() -> None:
    old = {"nodes": {"a": {"roles": {"site": {"daemons": {"web-a": {"instances": 2}}}}}}, "state": 1}
    new = {"nodes": {"a": {"roles": {"site": {"daemons": {"web-a": {"instances": 3}}}}}}, "x": 1, "state": 2}
    assert [(one.path, one.op) for one in differences(old, new)] == [
        ("nodes.a.roles.site.daemons.web-a.instances", "change"), ("x", "add")
    ]  # fmt: skip
    assert differences(old, new, state=True)[1].path == "state"


def test_descent_is_parents_then_their_ancestors_newest_first_and_bounded() -> None:
    old = envelope({"n": 0}, 100, ancestors=tuple((f"{n:064x}", n) for n in range(40, 0, -1)))
    new = envelope({"n": 1}, 200, ancestors=((old.hash, 100),))
    found = ancestors_of([new, old])
    assert found[:2] == ((new.hash, 200), (old.hash, 100))
    assert len(found) == ANCESTORS_MAX
    assert len({hash for hash, _ in found}) == ANCESTORS_MAX


def test_parents_are_ordered_own_first_then_newest() -> None:
    own, late, later = envelope({"n": 0}, 100), envelope({"n": 1}, 200), envelope({"n": 2}, 300)
    assert in_order(own, [late, later, own]) == (own, later, late)


def test_forefathers_and_leftovers_are_no_parents() -> None:
    forefather = envelope({"n": 0}, 50)
    full = (*((f"{n:064x}", n) for n in range(100 + ANCESTORS_MAX, 101, -1)), (forefather.hash, 101))
    own = envelope({"n": 1}, 500, ancestors=full)
    leftover, other_side = envelope({"n": 2}, 60), envelope({"n": 3}, 400)
    kept, left_out = true_parents(own, [forefather, leftover, other_side])
    assert kept == (own, other_side)
    assert {one.hash for one in left_out} == {forefather.hash, leftover.hash}


def test_the_shelf_is_bounded_and_keeps_the_newest() -> None:
    shelf = ScheduleCache()
    made = [envelope({"n": n}, n) for n in range(KEPT + 5)]
    for one in made:
        shelf.put(one)
    assert shelf.get(made[0].hash) is None
    assert shelf.get(made[-1].hash) == made[-1]


def test_who_finds_no_place_is_told_who_else_has_the_schedule() -> None:
    world = World(3, 1, Scenario())
    world.clock.run_until(20)
    (leader,) = world.leaders()
    assert leader.node.transport.owned is not None
    parts: Any = None
    looking, let_go = QueryHandlers(leader.node, parts, parts, parts), threading.Event()
    looking.schedule = lambda request: Response(data=let_go.wait(30))  # type: ignore[method-assign]
    asked = Request(
        method="GET", path="/v1/schedule", format=Format.JSON, parameters={}, headers={}, body=b"", remote="",
        identity=None, query={"hash": leader.node.transport.owned.hash},
    )  # fmt: skip

    async def all_at_once() -> list[Any]:
        waiting = [asyncio.create_task(looking.download(asked)) for _ in range(DOWNLOADS_MAX + 1)]
        await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        let_go.set()
        return await asyncio.gather(*waiting, return_exceptions=True)

    *served, refused = asyncio.run(all_at_once())
    assert all(isinstance(one, Response) for one in served)
    assert isinstance(refused, HttpProblem) and refused.status == 503
    others = {f"{id}:8379" for id in world.machines if id != leader.id}
    assert set(refused.headers["Manor-Holders"].split()) == others


def test_a_result_is_cut_into_data_changes_and_the_wish_for_the_next_run() -> None:
    outcome = parse_result(
        {"roles": [], "changes": ["x" * 2000], "next_run": 5, "own": 1, "nodes": {"a": {"roles": []}}}
    )
    assert outcome.data == {"roles": {}, "own": 1, "nodes": {"a": {"roles": {}}}}
    assert (len(outcome.changes[0]), outcome.next_run, outcome.misshapen) == (1024, 5, ())


def test_wrong_types_are_treated_as_empty_and_said() -> None:
    result = {"roles": 5, "nodes": {"a": 1, "b": {"roles": "x"}}, "changes": "text", "next_run": "soon"}
    outcome = parse_result(result)
    assert outcome.data == {"roles": {}, "nodes": {"a": {}, "b": {"roles": {}}}}
    assert [line.partition(":")[0] for line in outcome.misshapen] == [
        "`roles`", "`nodes.a`", "`nodes.b.roles`", "`changes`", "`next_run`"
    ]  # fmt: skip


def test_an_entry_without_a_version_has_that_of_its_role():
    old = {"roles": {"site": {"version": "v1"}}}
    new = old | {"nodes": {"a": {"roles": {"site": {"daemons": {"web": {"instances": 1}}}}}}}
    assert summary(Schedule(old), Schedule(new)) == ["site: web of v1 on a: 0 -> 1"]
