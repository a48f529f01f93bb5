"""Which moment a rollback with data returns to, which data it refuses, and what an undo puts back."""

from datetime import UTC, datetime
from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from manor.config.errors import ManorError
from manor.data.backup.choice.facts import RestorePlan, RestoreRequest, RestoreStep
from manor.data.backup.continuous.file_changes import ListedFile
from manor.data.backup.history import UnclearChoice, format_moment
from manor.data.backup.protocol import Response
from manor.data.backup.restore_plan import plan_restore
from manor.data.volume_operations.later_changes import plan_without_later_changes
from manor.data.volume_operations.release_times import last_departure
from manor.data.volume_operations.rollback import (
    describe_loss,
    find_done_rollback,
    find_kept_changes,
    find_withdrawn_successor,
    require_matching_data,
    with_last_uploads,
    without_added_volumes,
)
from manor.data.volume_operations.submission import describe_way_back
from manor.data.volume_operations.undo import describe_later_release, find_done_undo, find_kept, with_earlier_quietness
from manor.model.responses import RoleInfo
from manor.model.schedule_parts import Schedule
from manor.model.views.events import Period
from manor.model.volumes.operation import Operation, ReleaseSwitch, Step
from manor.model.volumes.pin import Fill, KeptContent
from tests.data.backup.continuous.test_plan import MEDIA, increment, joined, streamed
from tests.data.backup.test_restore_plan import DATA, HOUR, facts, pin, plan, taken

NINE = format_moment(9 * HOUR)


def periods(**hours):
    return {
        version: [Period(since=int(since * HOUR), until=until and int(until * HOUR)) for since, until in own]
        for version, own in hours.items()
    }


@pytest.mark.parametrize(
    ("history", "expected"),
    [
        (periods(v1=[(1, None)]), None),
        (periods(v1=[(1, 11)], v2=[(10, None)]), (10, "v2")),
        (periods(v1=[(1, 11)], v2=[(10, 21)], v3=[(20, None)]), (10, "v2")),
        # v2 was withdrawn, and v1 has served for a long time afterwards.
        (periods(v1=[(1, 21)], v2=[(10, 11)], v3=[(20, None)]), (20, "v3")),
        # v3 has followed while v2 was kept, on data that v2 had migrated.
        (periods(v1=[(1, 20)], v2=[(10, 21)], v3=[(20, None)]), (10, "v2")),
        # A plain rollback has brought v1 back.
        (periods(v1=[(1, 11), (15, None)], v2=[(10, 16)]), (10, "v2")),
        # A rollback with data was undone.
        (periods(v1=[(1, 11), (15, 18)], v2=[(10, 15), (18, None)]), (18, "v2")),
    ],
)
def test_a_release_ends_when_the_last_update_away_from_it_begins(history, expected):
    assert last_departure("v1", history) == (expected and (expected[0] * HOUR - 1, expected[1]))


def kept(hour, operation="a", release="v2", volumes=(DATA, MEDIA)):
    at = hour * HOUR
    return KeptContent(
        operation=operation, directory="", volumes=volumes, stopped_at=at - 5000, generation=at, release=release
    )


def replaced(*records, release="v1"):
    generation = records[-1].generation
    return replace(pin(), ts=generation, fill=Fill(generation=generation, release=release), kept=records)


def test_an_undo_is_done_until_a_volume_gets_other_content():
    rollback, undo = kept(10, "a"), replace(kept(12, "b"), request="undo a")

    def done(id, *records):
        return find_done_undo(dict.fromkeys((DATA, MEDIA), replaced(*records)), "shop", id)

    assert (done("a", rollback), done("a", rollback, undo), done("b", rollback, undo)) == (None, undo, None)
    assert done("a", rollback, undo, replace(kept(14, "c"), request="undo b")) is None


@pytest.mark.parametrize(("running", "is_hazard"), [("v2", False), ("v3", False), ("v1", True), ("v4", True)])
def test_an_undo_asks_only_about_a_release_that_its_rollback_did_not_give(running, is_hazard):
    # Two rollbacks led from v3 to v1, and the second was undone.
    history = periods(v3=[(1, 10)], v2=[(10, 12), (14, None)], v1=[(12, 14)])
    assert bool(describe_later_release(kept(10, release="v3"), running, history)) == is_hazard


def test_the_loss_includes_earlier_writes_that_an_undo_has_brought_back():
    for pin_, is_undone in ((pin(), False), (replaced(kept(18)), True)):
        cluster = facts([taken(17)], {DATA: pin_})
        result = RestorePlan(steps=[RestoreStep(volume=DATA, node="a", snapshot=None, replaces="live")])
        assert ("so are earlier writes" in describe_loss(result, cluster, 18 * HOUR - 1, "v2")) == is_undone


@pytest.mark.parametrize(("pins", "expected"), [({}, "v2"), ({DATA: replaced(kept(12))}, None)])
def test_a_withdrawn_release_whose_changes_stay_is_named(pins, expected):
    history = periods(v1=[(1, 11), (12, 21)], v2=[(10, 12)], v3=[(20, None)])
    assert find_kept_changes("v1", 20 * HOUR - 1, history, pins) == expected
    assert find_kept_changes("v1", 10 * HOUR - 1, history, pins) is None


def test_the_default_target_is_unclear_while_the_data_of_a_withdrawn_release_is_in_place():
    history, role = periods(v1=[(1, None)], v2=[(10, 11)]), RoleInfo(version="v1")
    assert find_withdrawn_successor(role, history, {DATA: pin()}) == "v2"
    assert find_withdrawn_successor(role, history, {DATA: replaced(kept(5))}) == "v2"
    assert find_withdrawn_successor(role, history, {DATA: replaced(kept(12))}) is None
    assert find_withdrawn_successor(role, periods(v1=[(1, None)]), {DATA: pin()}) is None
    returned = periods(v1=[(1, 11), (15, 19)], v2=[(10, 16), (18, None)])
    assert find_withdrawn_successor(RoleInfo(version="v2"), returned, {DATA: pin()}) is None


@pytest.mark.parametrize(
    ("data", "media", "is_done"),
    [
        (replaced(kept(12)), replaced(kept(12)), True),
        (replaced(kept(8)), replaced(kept(8)), False),
        (replaced(kept(12, release="")), replaced(kept(12, release="")), False),
        (replaced(kept(12), release="v0"), replaced(kept(12), release="v0"), False),
        (replaced(kept(12)), replaced(kept(12), kept(13, "b", "", (MEDIA,))), False),
        (pin(), pin(), False),
    ],
)
def test_a_repeated_rollback_recognises_its_own_result(data, media, is_done):
    assert (find_done_rollback({DATA: data, MEDIA: media}, "v1", 10 * HOUR) is not None) == is_done


def check(snapshots=(), *, volumes=("data", "media"), since=4, **more):
    """v1 runs from `since` until the update to v2 begins at hour 10."""
    history = periods(v0=[(1, since)], v1=[(since, 11)], v2=[(10, None)])
    cluster = facts(list(snapshots), {DATA: pin(), MEDIA: pin()}, periods=history, **more)
    request = RestoreRequest(name="shop", at=10 * HOUR - 1, allow_earlier=True, volumes=volumes)
    result = plan_restore(request, cluster)
    require_matching_data(result, cluster, request, "v1")
    return [step.volume for step in result.steps], result.hazards


def a_set(hour):
    return [taken(hour, set_id=str(hour)), taken(hour, volume=MEDIA, method="live", set_id=str(hour))]


def test_a_rollback_takes_the_volumes_that_the_earlier_release_mounts():
    stream = streamed("s", 5, 20)
    assert check(continuous=joined(stream, increments=[increment(2), increment(12)])) == ([DATA, MEDIA], [])
    assert check(continuous=joined(stream, increments=[increment(2)]), current=[MEDIA]) == ([DATA, MEDIA], [])
    assert check(a_set(9)) == ([DATA, MEDIA], [])
    assert check(continuous=stream, volumes=("data",)) == ([DATA], [])
    assert check(continuous=stream, excluded=[MEDIA]) == ([DATA], [])


@pytest.mark.parametrize(
    ("backups", "cause"),
    [
        ({"continuous": streamed("s", 5, 20)}, "shop/media has no backup from the time of v1"),
        ({"snapshots": a_set(3)}, "when v1 was not the running release"),
        ({"snapshots": [*a_set(6), taken(9, set_id="alone")]}, "were not taken together"),
        ({"continuous": joined(streamed("s", 5, 20), increments=[increment(6)])}, "may refer to what was written"),
    ],
)
def test_a_rollback_refuses_data_that_would_not_match(backups, cause):
    with pytest.raises(ManorError, match=f"nothing was rolled back, because .*{cause}"):
        check(**backups)


@pytest.mark.parametrize(
    ("backups", "more"),
    [
        ({"continuous": joined(streamed("s", 5, 20), increments=[increment(2), increment(12)])}, ""),
        ({"continuous": joined(streamed("s", 5, 20), increments=[increment(2)]), "current": [MEDIA]}, ""),
        ({"snapshots": a_set(9)}, f", and so are any to {DATA} since {NINE} and to {MEDIA} since {NINE}"),
    ],
)
def test_the_question_names_the_writes_from_before_the_update_that_are_given_up_too(backups, more):
    cluster = facts(**{"snapshots": [], **backups}, pins={DATA: pin(), MEDIA: pin()})
    moment = 10 * HOUR - 1
    loss = describe_loss(plan(cluster, at=moment), cluster, moment, "v2")
    assert loss.endswith(f"ago, are given up{more}; the nodes keep them for an undo")


@pytest.mark.parametrize(
    ("created_hour", "volumes", "excluded", "is_emptied"),
    [
        (11, ("data",), [], True),
        (9, ("data",), [], False),
        (11, ("data",), [MEDIA], False),
        (11, ("data", "media"), [], False),
        (11, None, [], False),
    ],
)
def test_only_a_volume_that_a_later_release_has_added_is_emptied(created_hour, volumes, excluded, is_emptied):
    cluster = facts([], {DATA: pin(), MEDIA: replace(pin(), created_ts=created_hour * HOUR)}, excluded=excluded)
    request = RestoreRequest(name="shop", at=10 * HOUR, volumes=volumes)
    steps = without_added_volumes(RestorePlan(), cluster, request).steps
    assert [(step.volume, step.snapshot) for step in steps] == [(MEDIA, None)] * is_emptied


def test_an_increment_from_before_a_release_counts_only_if_there_was_time_for_another():
    sqlite = joined(increments=[taken(hour, is_continuous=True, sequence=hour) for hour in (3, 12)])
    assert check(continuous=sqlite, volumes=("data",)) == ([DATA], [])
    with pytest.raises(ManorError, match="when v1 was not the running release"):
        check(continuous=sqlite, volumes=("data",), since=9.99)


@pytest.mark.parametrize(("ended_before_s", "is_complete"), [(1, True), (60, False)])
def test_a_stream_that_ended_with_its_server_reaches_the_swap(ended_before_s, is_complete):
    stopped_at = 20 * HOUR + 1000 * ended_before_s
    record = replace(kept(20), stopped_at=stopped_at, generation=stopped_at + 4000)
    cluster = facts([], {DATA: replaced(record)}, continuous=streamed("s", 5, 20))
    if is_complete:
        result = plan(cluster, at=record.generation - 1, into="copy")
        assert (result.steps[0].snapshot.reaches, result.hazards) == (record.generation - 1, [])
    else:
        with pytest.raises(UnclearChoice, match="ends at"):
            plan(cluster, at=record.generation - 1, into="copy")


def test_an_undo_finds_all_volumes_of_an_earlier_restore_or_none():
    pins = dict.fromkeys((DATA, MEDIA, "blog/data"), replaced(kept(5), kept(6, "b")))
    assert find_kept(pins, "shop", "a") == {DATA: kept(5), MEDIA: kept(5)}
    with pytest.raises(ManorError, match="no restore `c` to undo; it has a of 1970-01-01T05:00:00Z, b of"):
        find_kept(pins, "shop", "c")
    with pytest.raises(ManorError, match="the earlier content of shop/media is not kept"):
        find_kept(pins | {MEDIA: pin()}, "shop", "a")


@pytest.mark.parametrize(
    ("generations", "kept_volumes", "switch", "commands"),
    [
        ({DATA: 1}, [DATA], None, ["manor volumes load shop/data a:/kept"]),
        (
            {DATA: 1},
            [DATA],
            ReleaseSwitch(role="shop", version="v1", replaces="v2"),
            ["manor backup restore shop --undo 1"],
        ),
        ({DATA: 1, MEDIA: 1}, [DATA, MEDIA], None, ["manor backup restore shop --undo 1"]),
        ({DATA: 1, MEDIA: 0}, [DATA], None, ["manor backup restore shop --undo 1"]),
        ({DATA: 1, MEDIA: 1}, [DATA], None, []),
        ({DATA: 0, MEDIA: 0}, [], None, []),
    ],
)
def test_at_most_one_command_is_printed_as_the_way_back(generations, kept_volumes, switch, commands):
    steps = [Step(volume=key, target="a", generation=generation) for key, generation in generations.items()]
    operation = Operation(reason="a restore", steps=steps, switch=switch, kept=dict.fromkeys(kept_volumes, "/kept"))
    lines = describe_way_back("1", operation)
    assert [line.partition("to go back: ")[2] for line in lines if "to go back" in line] == commands


def test_the_last_increment_of_replaced_content_counts_although_the_swap_has_touched_it():
    record = kept(20)
    last = replace(taken(20, is_continuous=True, sequence=2), time=record.generation - 1)
    cluster = facts([], {DATA: replaced(record)}, continuous=joined(increments=[taken(9, is_continuous=True), last]))
    nodes = SimpleNamespace(call=lambda _, request: Response(last_change=request.snapshot.time + 500))
    result, _ = plan_without_later_changes(nodes, RestoreRequest(name="shop", at=last.time), cluster)
    assert ([step.snapshot.id for step in result.steps], result.hazards) == ([last.id], [])


def test_an_upload_just_before_the_moment_comes_back_with_its_row():
    cluster = facts(
        [],
        {DATA: pin(), MEDIA: pin()},
        continuous=joined(streamed("s", 5, 20), increments=[increment(6), increment(12)]),
    )
    database, files = (step.snapshot for step in with_last_uploads(plan(cluster, at=10 * HOUR)).steps)
    upload = ListedFile(ctime=datetime.fromtimestamp(10 * HOUR / 1000, UTC))
    assert database.reaches == 10 * HOUR and upload.changed_at <= files.later_files.moment


@pytest.mark.parametrize("cause", [{"source": "b"}, {"lost": True}])
@pytest.mark.parametrize("keys", [[DATA], [DATA, MEDIA]])
def test_stale_copies_that_were_set_aside_are_no_way_back(cause, keys):
    steps = [Step(volume=key, target="a", generation=1, **cause) for key in keys]
    lines = describe_way_back("1", Operation(reason="", steps=steps, kept=dict.fromkeys(keys, "/kept")))
    assert lines == [f"{key}: the stale copy that this node had is kept in a:/kept" for key in keys]


@pytest.mark.parametrize(
    ("quiet_since", "was_copy_of", "media_filled_at", "copy_of", "ends_copy", "verb"),
    [
        pytest.param(None, "", 1, "", False, None, id="never a copy"),
        pytest.param(20, "", 1, "", True, None, id="this restore has made the copy"),
        pytest.param(20, "", 20, "", False, "stays", id="it has created another volume"),
        pytest.param(30, "", 1, "", True, None, id="another copy of this volume has followed"),
        pytest.param(30, "", 30, "", False, "stays", id="a copy of another volume has followed"),
        pytest.param(20, "live", 1, "", False, "stays", id="it has renewed a copy"),
        pytest.param(None, "live", 1, "live", False, "becomes", id="copied data comes back"),
    ],
)
def test_an_undo_leaves_a_project_as_quiet_as_it_was(
    quiet_since, was_copy_of, media_filled_at, copy_of, ends_copy, verb
):
    content = KeptContent(
        operation="1", directory="", volumes=(DATA,), stopped_at=19, generation=20, copy_of=was_copy_of
    )
    cluster = {"volumes": msgspec.to_builtins({MEDIA: replace(pin(), fill=Fill(generation=media_filled_at))})}
    document = {"state": {"_cluster": cluster}}
    if quiet_since is not None:
        cluster["quiet_copies"] = {"shop": {"source": "live", "generation": quiet_since}}
        document["quiet"] = {"shop": "live"}
    undo = Operation(reason="", steps=[Step(volume=DATA, target="a", generation=20)], kept={DATA: "/kept"})
    undo = replace(undo, was_copy_of="" if quiet_since is None else "live")
    operation, warnings = with_earlier_quietness(undo, content, Schedule(document))
    assert (operation.copy_of, operation.ends_copy) == (copy_of, ends_copy)
    assert [warning.split()[1] for warning in warnings] == [verb] * (verb is not None)
    assert ("--undo" in describe_way_back("2", operation)[-1]) == bool(copy_of or quiet_since)
