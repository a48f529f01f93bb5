"""Which moment a restore reaches, what it says about that, and what expires."""

import dataclasses
import re
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from manor.cli.data.backup_restore import parse_time
from manor.cli.data.backup_spans import describe_spans
from manor.config.errors import ManorError
from manor.data.backup.choice.facts import RestoreRequest
from manor.data.backup.continuous import moments, retention
from manor.data.backup.continuous.model import Base, Fork, Listing, Piece, Settings, Stream
from manor.data.backup.history import UnclearChoice
from manor.data.backup.protocol import Response
from manor.data.backup.restore_description import describe_step
from manor.data.backup.restore_plan import NoBackup
from manor.data.backup.restore_records import chosen_backups, restored_releases
from manor.data.backup.snapshots import BASE, Replay, ReplayedBase
from manor.data.volume_operations.later_changes import plan_without_later_changes
from manor.data.volume_operations.release_times import moment_before
from manor.model.backup_status import Continuity, VolumeBackupStatus
from manor.model.views.events import Period
from manor.model.volumes.pin import Arrival, Fill, RestorableSpan, RestorePoint
from manor.model.volumes.transitions import Event, begin_generation, create
from tests.data.backup.test_restore_plan import DATA, HOUR, facts, pin, plan, taken

MEDIA = "shop/media"


def streamed(name, first, last, of=None, bases=None, cluster="own"):
    """A stream with a piece for each hour. A position is its hour, times 100."""
    of = of or pin()
    identity = {"volume": DATA, "cluster": cluster, "volume_id": of.id, "generation": of.generation, "node": of.host}
    sizes = {"system_id": "1", "timeline": 1, "segment_bytes": 100, "page_bytes": 10}
    stream = Stream(id=name, repository="", directory=".", **identity, **sizes)
    known = [
        Base(id=f"{name}-{hour}.", redo=100 * hour, end=100 * hour + 1, time=hour * HOUR) for hour in bases or [first]
    ]
    pieces = [
        Piece(
            id=f"{name}{hour}",
            stream=stream,
            start=100 * hour,
            end=100 * hour + 100,
            until=(hour + 1) * HOUR,
            bases=tuple(base for base in known if base.time <= hour * HOUR),
        )
        for hour in range(first, last)
    ]
    snapshots = [
        replace(
            taken(base.time // HOUR, of, method=BASE, is_continuous=True, cluster=cluster, release="v1"), id=base.id
        )
        for base in known
    ]
    return Listing(pieces=pieces, bases=snapshots)


def joined(*listings, increments=()):
    pieces = [piece for listing in listings for piece in listing.pieces]
    return Listing(pieces=pieces, bases=[base for one in listings for base in one.bases], increments=list(increments))


def increment(hour, of=None):
    return taken(hour, of, volume=MEDIA, method="live", is_continuous=True, sequence=hour)


def reached(cluster, **options):
    """Return the hour that the database reaches, whether by a replay, and the warnings."""
    result = plan(cluster, **options)
    [snapshot] = [step.snapshot for step in result.steps if step.volume.endswith("/data")]
    return snapshot.time / HOUR, isinstance(snapshot, ReplayedBase), [*result.warnings, *result.hazards]


def advised_by(refusal):
    return [parse_time(text) for text in re.findall(r"`--at (\S+)`", str(refusal.value))]


def test_a_moment_after_the_last_upload_is_refused_unless_the_volume_is_lost():
    live = facts([], {DATA: pin()}, continuous=streamed("s", 5, 20))
    with pytest.raises(UnclearChoice, match=r"ends at 1970-01-01T20:00:00.000Z; the nearest that you can restore"):
        plan(live, at=20 * HOUR + 1)
    hour, _, [warning] = reached(live, at=parse_time("now"))
    assert hour == 20 and "the writes after 1970-01-01T20:00:00Z are missing" in warning
    lost = facts([], {DATA: pin("dead")}, continuous=streamed("s", 5, 20, pin("dead")))
    assert reached(lost, scope="lost", at=21 * HOUR)[0] == 20


def test_a_slow_upload_before_the_plan_is_no_wrong_clock():
    listing = Listing(increments=[increment(6), increment(13)])
    cluster = facts([], {MEDIA: pin()}, continuous=listing, current=[MEDIA], asked_at=12 * HOUR, now=13 * HOUR)
    assert plan(cluster, at=parse_time("now")).hazards == []


def test_only_a_time_or_a_loss_uses_the_continuous_backup():
    listing = streamed("s", 5, 20)
    live = facts([taken(2), taken(8)], {DATA: pin()}, continuous=listing)
    assert reached(live) == (8, False, [])
    assert reached(live, into="staging")[:2] == (8, False)
    assert reached(live, at=12 * HOUR) == (12, True, [])
    assert reached(live, at=4 * HOUR)[:2] == (2, False)
    assert reached(live, snapshot="a2")[:2] == (2, False)

    dead = pin("dead")
    assert reached(facts([taken(8, dead)], {DATA: dead}, continuous=streamed("s", 5, 20, dead)), scope="lost") == (
        20,
        True,
        [],
    )
    new_cluster = facts([taken(8, cluster="old")], {}, continuous=streamed("s", 5, 20, cluster="old"))
    assert reached(new_cluster) == (20, True, [])
    with pytest.raises(UnclearChoice, match="only continuous backups as yet; name a moment with --at"):
        plan(facts([], {DATA: pin()}, continuous=listing))


def test_a_deleted_volume_comes_back_whole_whether_or_not_the_project_was_deployed_again():
    listing = streamed("s", 5, 20)
    assert reached(facts([taken(8)], {}, continuous=listing))[:2] == (20, True)
    created_again = {DATA: pin(hour=21, id="second")}
    assert reached(facts([taken(8)], created_again, continuous=listing))[:2] == (20, True)


def test_a_stream_is_cut_at_the_moment_although_its_clock_was_set_back_later():
    listing = streamed("s", 5, 20)
    listing.pieces[-1] = replace(listing.pieces[-1], until=6 * HOUR)
    (candidate,) = moments.candidates(listing, 12 * HOUR)
    assert (candidate.time, candidate.replay.moment) == (6 * HOUR, 12 * HOUR)


@pytest.mark.parametrize(("at", "moment"), [(12 * HOUR, 12 * HOUR), (21 * HOUR, 20 * HOUR), (None, None)])
def test_a_replay_names_where_it_ends(at, moment):
    (candidate,) = moments.candidates(streamed("s", 5, 20), at)
    assert (candidate.replay.moment, candidate.replay.end) == (moment, 2000)


def test_a_replay_of_all_that_was_saved_is_extended_from_its_own_base():
    (planned,) = moments.candidates(streamed("s", 5, 20), None)
    longer = moments.with_all_wal(planned, streamed("s", 5, 23, bases=[5, 21]))
    assert (longer.id, longer.time, longer.replay.redo, longer.replay.end) == ("s-5.", 23 * HOUR, 500, 2300)
    assert moments.with_all_wal(planned, streamed("s", 5, 10)) == planned


def test_a_moment_uses_the_last_base_before_it_and_one_in_a_gap_is_refused():
    listing = joined(streamed("s", 5, 20, bases=[5, 15]), streamed("t", 22, 30))
    del listing.pieces[5]  # of hour 10
    cluster = facts([], {DATA: pin()}, continuous=listing)
    assert [plan(cluster, at=hour * HOUR).steps[0].snapshot.id for hour in (7, 16, 23)] == ["s-5.", "s-15.", "t-22."]
    for wanted, first, last in ((12, 10, 15), (21, 20, 22)):
        with pytest.raises(UnclearChoice, match=f"a gap from 1970-01-01T{first}:00:00.000Z to .*T{last}:00") as refusal:
            plan(cluster, at=wanted * HOUR)
        assert [int(reached(cluster, at=at)[0]) for at in advised_by(refusal)] == [first, last]
    assert reached(cluster, at=parse_time("1970-01-01T10:00:00Z")) == (10, True, [])
    periods = {"v1": [Period(since=6 * HOUR)], "v2": [Period(since=7 * HOUR)]}
    assert list(describe_spans(moments.spans(listing), "own", {}, lambda _: periods))[2:] == [
        "  shop/data  1970-01-01T05:00:00Z to 1970-01-01T10:00:00Z, any moment",
        "  shop/data  gap of 5h",
        "  shop/data  1970-01-01T15:00:00Z to 1970-01-01T20:00:00Z, any moment",
        "  shop/data  gap of 2h",
        "  shop/data  1970-01-01T22:00:00Z to 1970-01-02T06:00:00Z, any moment",
        "  --before v2  is 1970-01-01T07:00:00Z",
    ]


@pytest.mark.parametrize(("gap_ms", "lines"), [(999, []), (1_000, ["  shop/data  gap of 1s"])])
def test_a_gap_is_listed_only_if_the_times_can_show_it(gap_ms, lines):
    first, second = moments.spans(joined(streamed("s", 5, 20), streamed("t", 22, 30)))
    spans = [first, dataclasses.replace(second, since=first.until + gap_ms)]
    assert [line for line in describe_spans(spans, "own", {}, lambda _: {}) if "gap" in line] == lines


def test_a_span_without_a_length_is_listed_as_one_moment():
    span = moments.Span(
        volume=DATA, cluster="own", since=5 * HOUR, until=5 * HOUR, is_wal=False, id="s", snapshot_ids=["s"]
    )
    lines = list(describe_spans([span], "own", {}, lambda _: {}))
    assert lines[2:] == ["  shop/data  only the moment 1970-01-01T05:00:00Z"]


@pytest.mark.parametrize(("growing_since", "end"), [(5, 23), (22, 20)])
def test_a_span_is_not_extended_by_the_progress_of_a_later_stream(growing_since, end):
    continuity = Continuity(protected_until=23 * HOUR, spans=(RestorableSpan(since=growing_since * HOUR),))
    statuses = {DATA: VolumeBackupStatus(since=0, continuity=continuity)}
    lines = list(describe_spans(moments.spans(streamed("s", 5, 20)), "own", statuses, lambda _: {}))
    assert lines[2:] == [f"  shop/data  1970-01-01T05:00:00Z to 1970-01-01T{end}:00:00Z, any moment"]


def test_the_stream_of_a_stale_copy_is_passed_over():
    old, new = pin("b"), pin("dead", 10)
    cluster = facts([], {DATA: new}, continuous=joined(streamed("s", 5, 30, old), streamed("t", 11, 20, new)))
    hour, _, [warning] = reached(cluster, scope="lost")
    assert hour == 20 and "from the stale copy on b is passed over; `--snapshot s-5.` uses it" in warning
    assert reached(cluster, scope="lost", snapshot="s-5.")[:2] == (30, True)
    assert reached(cluster, scope="lost", at=8 * HOUR)[:2] == (8, True)


def test_that_stream_counts_until_its_volume_left():
    old = pin("b")
    new = replace(pin("dead", 10), arrivals=[Arrival(host="dead", generation=10 * HOUR)])
    before = joined(streamed("r", 2, 4, old), streamed("s", 5, 30, old))
    hour, _, _ = reached(facts([], {DATA: new}, continuous=before), scope="lost")
    assert hour == pytest.approx(10, abs=0.001)
    listing = joined(before, streamed("t", 13, 20, new))
    with pytest.raises(UnclearChoice, match="a gap from 1970-01-01T09:59:59Z to 1970-01-01T13:00:00"):
        plan(facts([], {DATA: new}, continuous=listing), scope="lost", at=12 * HOUR)
    assert [(span.since / HOUR, span.until / HOUR) for span in moments.spans(listing)] == [(2, 4), (5, 10), (13, 20)]


def test_a_loss_just_after_going_back_returns_to_that_moment():
    listing = streamed("s", 5, 20)
    cluster = facts([], {DATA: pin()}, continuous=listing)
    request = RestoreRequest(name="shop", at=12 * HOUR)
    assert chosen_backups(plan(cluster, at=request.at), request, cluster) == {DATA: 12 * HOUR}
    went_back = replace(pin("dead", 21), restore_point=RestorePoint(backup_ts=12 * HOUR, generation=21 * HOUR))
    assert reached(facts([], {DATA: went_back}, continuous=listing), scope="lost")[:2] == (12, True)


@pytest.mark.parametrize("options", [{"scope": "lost"}, {"scope": "all", "at": 22 * HOUR}])
def test_the_files_return_to_that_moment_too(options):
    listing = joined(increments=[increment(6), increment(13), increment(20)])
    cluster = facts([], {MEDIA: pin()}, continuous=listing)
    request = RestoreRequest(name="shop", at=12 * HOUR)
    assert chosen_backups(plan(cluster, at=request.at), request, cluster) == {MEDIA: 12 * HOUR}
    went_back = replace(pin("dead", 21), restore_point=RestorePoint(backup_ts=12 * HOUR, generation=21 * HOUR))
    [step] = plan(facts([], {MEDIA: went_back}, continuous=listing), **options).steps
    later = step.snapshot.record().later_files
    assert (step.snapshot.id, later.snapshot, later.moment) == ("a6", "a13", 12 * HOUR)


def test_a_loss_just_after_undoing_a_restore_asks():
    point = RestorePoint(backup_ts=3 * HOUR, generation=5 * HOUR, is_replaced=True)
    undone = replace(pin("dead", 21), restore_point=point, fill=Fill(generation=21 * HOUR))
    cluster = facts([], {DATA: undone}, continuous=streamed("s", 6, 20, of=pin("dead", 5)))
    with pytest.raises(UnclearChoice, match="got other data on 1970-01-01T21:00:00Z"):
        plan(cluster, scope="lost")
    assert reached(cluster, scope="lost", at=22 * HOUR)[0] == 20


def test_a_time_before_all_backups_is_named():
    with pytest.raises(ManorError, match="matches 1970-01-01T02:00:00Z or an earlier time"):
        plan(facts([], {DATA: pin()}, continuous=streamed("s", 5, 20)), at=2 * HOUR)


def test_files_are_completed_from_their_next_increment_or_their_shortfall_is_named():
    listing = joined(streamed("s", 5, 20), increments=[increment(6), increment(13)])
    cluster = facts([], {DATA: pin(), MEDIA: pin()}, continuous=listing)
    result = plan(cluster, at=12 * HOUR)
    files = result.steps[1].snapshot
    assert (files.id, files.later_files.snapshot, files.later_files.moment, result.hazards) == (
        "a6",
        "a13",
        12 * HOUR,
        [],
    )
    rows, uploads = (" ".join(describe_step(step, cluster, None).split()) for step in result.steps)
    assert "reaches: 1970-01-01T12:00:00.000Z replaces" in rows
    assert "except: some files may be as old as 1970-01-01T06:00:00Z (those that were deleted, or changed" in uploads

    [warning] = plan(cluster, at=15 * HOUR).hazards
    assert warning.startswith("shop/media was last backed up at 1970-01-01T13:00:00Z, but shop/data reaches")
    assert plan(cluster, at=13 * HOUR).hazards == []
    assert plan(facts([], cluster.pins, continuous=listing, current=[MEDIA]), at=15 * HOUR).hazards == []


@pytest.mark.parametrize(
    ("hours", "current", "witness"), [((6, 13), [], ""), ((6, 13), [MEDIA], "a13"), ((6, 13, 14), [], "a14")]
)
def test_deletions_need_a_witness_from_after_the_next_increment(hours, current, witness):
    cluster = facts([], {MEDIA: pin()}, continuous=Listing(increments=list(map(increment, hours))), current=current)
    [step] = plan(cluster, at=12 * HOUR).steps
    assert step.snapshot.later_files.witness == witness


def test_an_increment_that_was_still_being_taken_at_the_moment_only_completes_the_one_before():
    cluster = facts([], {MEDIA: pin()}, continuous=Listing(increments=[increment(6), increment(12), increment(13)]))
    last_changes = {"a6": 5 * HOUR, "a12": 12 * HOUR + 900}
    nodes = SimpleNamespace(call=lambda _, request: Response(last_change=last_changes[request.snapshot.id]))
    for at, expected in ((12 * HOUR + 900, ("a12", "a13")), (12 * HOUR + 899, ("a6", "a12"))):
        [step] = plan_without_later_changes(nodes, RestoreRequest(name="shop", at=at), cluster)[0].steps
        assert (step.snapshot.id, step.snapshot.later_files.snapshot) == expected

    last_changes["a6"] = 6 * HOUR + 900
    with pytest.raises(UnclearChoice, match=r"still being taken at that moment; .* `--at 1970-01-01T06:00:00.900Z`"):
        plan_without_later_changes(nodes, RestoreRequest(name="shop", at=6 * HOUR + 1), cluster)


def test_no_advised_moment_falls_inside_the_first_increment_of_new_content():
    old = create(MEDIA, "a", HOUR)
    new = begin_generation(old, Event.FILLED, "a", 10 * HOUR)
    cluster = facts([], {MEDIA: new}, continuous=Listing(increments=[increment(6, old), increment(13, new)]))
    last_changes = {"a6": 5 * HOUR, "a13": 13 * HOUR + 4500}
    nodes = SimpleNamespace(call=lambda _, request: Response(last_change=last_changes[request.snapshot.id]))
    with pytest.raises(UnclearChoice, match="or `--at 1970-01-01T13:00:04Z`"):
        plan_without_later_changes(nodes, RestoreRequest(name="shop", at=12 * HOUR), cluster)


def test_a_restore_knows_the_highest_timeline_in_the_repository():
    listing = joined(streamed("s", 5, 20), streamed("t", 22, 30))
    listing.pieces[-1] = replace(listing.pieces[-1], stream=replace(listing.pieces[-1].stream, timeline=4))
    cluster = facts([taken(2)], {DATA: pin()}, continuous=listing)
    assert [plan(cluster, at=at).steps[0].snapshot.last_timeline for at in (None, 12 * HOUR)] == [4, 4]


@pytest.mark.parametrize(("event", "later"), [(Event.MOVED, "b13"), (Event.FILLED, None), (Event.ADOPTED, None)])
def test_files_are_completed_across_a_move_but_not_from_other_content(event, later):
    first = create(MEDIA, "a", HOUR)
    second = begin_generation(first, event, "b", 12 * HOUR)
    cluster = facts([], {MEDIA: second}, continuous=Listing(increments=[increment(6, first), increment(13, second)]))
    [step] = plan(cluster, at=11 * HOUR).steps
    assert (step.snapshot.id, step.snapshot.record().later_files and step.snapshot.later_files.snapshot) == (
        "a6",
        later,
    )


@pytest.mark.parametrize("is_wal", [False, True])
@pytest.mark.parametrize("event", ["was created again", "got other content"])
def test_a_moment_before_the_first_backup_of_new_content_does_not_get_the_old(event, is_wal):
    key = DATA if is_wal else MEDIA
    old = create(key, "a", HOUR)
    origin = 10 * HOUR + 500
    new = create(key, "a", origin) if "created" in event else begin_generation(old, Event.FILLED, "a", origin)
    before = increment(6, old)
    listing = Listing(increments=[before, increment(13, new)])
    if is_wal:
        listing = joined(streamed("old", 5, 6, old), streamed("new", 13, 14, new))
    cluster = facts([], {key: new}, continuous=listing)
    with pytest.raises(UnclearChoice, match=f"{key} {event} at 1970-01-01T10:00:00Z") as refusal:
        plan(cluster, at=12 * HOUR)
    assert [plan(cluster, at=at).steps[0].snapshot.origin for at in advised_by(refusal)] == [HOUR, origin]

    unsaved = facts([], {key: new}, continuous=streamed("old", 5, 6, old) if is_wal else Listing(increments=[before]))
    nearest = "06:00:00.000" if is_wal else "09:59:59"
    hint = "A volume that has that moment can be restored by itself, as shop/VOLUME"
    refusal = f"{key} {event} .* no backup since; .* `--at 1970-01-01T{nearest}Z`\\. {hint}$"
    with pytest.raises(UnclearChoice, match=refusal):
        plan(unsaved, at=12 * HOUR)
    assert plan(unsaved, at=parse_time("now")).steps[0].snapshot.origin == HOUR


@pytest.mark.parametrize("witness", ["the live volume", "a later backup"])
def test_content_that_was_replaced_before_its_first_backup_is_not_taken_for_the_one_before(witness):
    first = create(DATA, "a", HOUR)
    second = begin_generation(first, Event.FILLED, "a", 10 * HOUR)
    third = begin_generation(second, Event.FILLED, "a", 12 * HOUR)
    listing = streamed("first", 5, 10, first)
    cluster = facts([], {DATA: third}, continuous=listing)
    if witness == "a later backup":
        cluster = facts([], {}, continuous=joined(listing, streamed("third", 13, 14, third)))
    with pytest.raises(UnclearChoice, match="at 1970-01-01T10:00:00Z, and no backup has that content"):
        plan(cluster, at=11 * HOUR)
    with pytest.raises(UnclearChoice, match="is `--at 1970-01-01T09:59:59Z`"):
        plan(cluster, at=12 * HOUR + 1)


def test_the_advised_moments_suit_every_volume():
    old = create(DATA, "a", HOUR)
    data = begin_generation(old, Event.FILLED, "a", 10 * HOUR)
    media = begin_generation(old, Event.FILLED, "a", 9 * HOUR)
    streams = streamed("old", 5, 10, old), streamed("new", 12, 20, data)
    listing = joined(*streams, increments=[increment(6, old), increment(14, media)])
    with pytest.raises(UnclearChoice, match="is `--at 1970-01-01T08:59:59Z` or `--at 1970-01-01T14:00:00Z`"):
        plan(facts([], {DATA: data, MEDIA: media}, continuous=listing), at=11 * HOUR)


def test_a_moment_just_after_a_restore_is_not_taken_for_the_restored_one():
    old = create(MEDIA, "a", HOUR)
    point = RestorePoint(backup_ts=3 * HOUR, generation=10 * HOUR)
    new = replace(begin_generation(old, Event.FILLED, "a", 10 * HOUR), restore_point=point)
    listing = Listing(increments=[increment(3, old), increment(6, old), increment(13, new)])
    with pytest.raises(UnclearChoice, match="or `--at 1970-01-01T13:00:00Z`"):
        plan(facts([], {MEDIA: new}, continuous=listing), at=12 * HOUR)


def test_a_database_with_increments_names_the_writes_that_a_moment_lacks():
    increments = [taken(hour, method="paused", is_continuous=True, sequence=hour) for hour in (6, 13)]
    cluster = facts([], {DATA: pin()}, continuous=Listing(increments=increments))
    assert reached(cluster, at=6 * HOUR) == (6, False, [])
    assert reached(cluster, at=12 * HOUR)[2] == [
        "the last backup of shop/data before 1970-01-01T12:00:00Z is from 1970-01-01T06:00:00Z,"
        " so any writes in between are missing; `--at 1970-01-01T06:00:00.000Z` asks for just that backup"
    ]


def test_the_moment_before_a_release_and_the_release_of_a_moment():
    periods = {"v1": [Period(since=HOUR, until=11 * HOUR)], "v2": [Period(since=10 * HOUR)]}
    assert moment_before("v2", "shop", periods) == 10 * HOUR - 1
    for version, message in (("v1", "no release of shop is known to have run"), ("v3", "does not know when v3")):
        with pytest.raises(ManorError, match=message):
            moment_before(version, "shop", periods)
    cluster = facts([], {DATA: pin()}, continuous=streamed("s", 5, 20), periods=periods)
    found = [restored_releases(plan(cluster, at=at), cluster)[DATA] for at in (10 * HOUR - 1, 10 * HOUR, 12 * HOUR)]
    assert found == ["v1", "", "v2"]

    cluster.continuous.bases[0] = replace(cluster.continuous.bases[0], release="")
    assert restored_releases(plan(cluster, at=8 * HOUR), cluster) == {DATA: "v1"}
    filled = replace(pin(), fill=Fill(generation=pin().generation))
    loaded = facts([], {DATA: filled}, continuous=cluster.continuous, periods=periods)
    assert restored_releases(plan(loaded, at=8 * HOUR), loaded) == {DATA: ""}
    refilled = replace(pin(), fill=Fill(generation=21 * HOUR))
    later = facts([], {DATA: refilled}, continuous=cluster.continuous, periods=periods)
    assert restored_releases(plan(later, at=8 * HOUR), later) == {DATA: "v1"}


def test_a_moment_in_the_future_is_refused():
    cluster = facts([], {DATA: pin()}, continuous=streamed("s", 5, 20), now=20 * HOUR)
    with pytest.raises(ManorError, match="1970-01-01T22:00:00Z is in the future"):
        plan(cluster, at=22 * HOUR)
    assert plan(cluster, at=parse_time("now")).hazards == []


def remaining(listing, now, window, keeps_last=True):
    gone = retention.expired(listing, now=now * HOUR, window_ms=window * HOUR, keeps_last=keeps_last)
    return Listing(
        **{name: [one for one in getattr(listing, name) if one.id not in gone] for name in Listing.__struct_fields__}
    )


def test_retention_keeps_every_moment_of_the_window_and_little_else():
    listing = joined(streamed("r", 1, 3), streamed("s", 5, 100, bases=[5, 29, 53, 77]))
    listing.pieces.append(replace(listing.pieces[-20], id="superseded", end=listing.pieces[-20].end - 1))
    kept = remaining(listing, 100, 48)
    assert [base.id for base in kept.bases] == ["s-29.", "s-53.", "s-77."]
    assert [piece.id for piece in kept.pieces] == [f"s{hour}" for hour in range(29, 100)]
    assert [(span.since // HOUR, span.until // HOUR) for span in moments.spans(kept)] == [(29, 100)]

    [last] = moments.spans(remaining(listing, 9000, 48))
    assert (last.since // HOUR, last.until // HOUR) == (77, 100)
    assert remaining(listing, 9000, 48, keeps_last=False) == Listing()


def test_a_replay_has_the_last_settings_since_its_base_which_are_kept_with_that():
    listing = streamed("s", 5, 100, bases=[5, 29, 53, 77])
    listing.settings.extend(
        Settings(id=f"at {hour}", stream=listing.pieces[0].stream, time=hour * HOUR) for hour in (6, 31, 40)
    )
    kept = remaining(listing, 100, 48)
    assert [settings.id for settings in kept.settings] == ["at 31", "at 40"]
    chosen = [moments.candidates(kept, hour * HOUR)[0].replay.settings for hour in (30, 39, 40, 60)]
    assert chosen == ["", "at 31", "at 40", ""]


def test_the_plan_says_how_old_the_settings_may_be_if_they_changed_unseen_around_the_moment():
    listing = streamed("s", 5, 20)
    listing.settings.append(
        Settings(id="new", stream=listing.pieces[0].stream, time=9 * HOUR, unchanged_until=7 * HOUR)
    )
    cluster = facts([], {DATA: pin()}, continuous=listing)
    described = [describe_step(plan(cluster, at=hour * HOUR).steps[0], cluster, None) for hour in (7, 8, 9)]
    line = "except:   some settings may be as old as 1970-01-01T07:00:00Z (those that changed again later)"
    assert [line in text for text in described] == [False, True, False]

    listing.pieces[-1] = replace(listing.pieces[-1], settings_until=19 * HOUR)
    unsaved = [moments.candidates(listing, at)[0].replay.settings_until for at in (19 * HOUR, 20 * HOUR, None)]
    assert unsaved == [None, 19 * HOUR, 19 * HOUR]

    listing.pieces[-1] = replace(listing.pieces[-1], settings_until=None, settings_at=15 * HOUR)  # which are lost
    assert moments.candidates(listing, 16 * HOUR)[0].replay.settings_until == 9 * HOUR


@pytest.mark.parametrize("is_lost", [False, True])
def test_the_plan_the_list_and_the_check_agree_on_lost_settings(is_lost):
    listing = streamed("s", 5, 20)
    last = listing.pieces[-1] = replace(listing.pieces[-1], settings_at=15 * HOUR)
    hours = (9,) if is_lost else (9, 15)
    listing.settings.extend(Settings(id=str(hour), stream=last.stream, time=hour * HOUR) for hour in hours)
    assert moments.can_restore(listing, last) != is_lost
    assert moments.candidates(listing, 16 * HOUR)[0].replay.settings_until == (9 * HOUR if is_lost else None)
    text = "\n".join(describe_spans(moments.spans(listing), "own", {}, lambda _: {}))
    assert ("moments after 1970-01-01T09:00:00Z may get older settings" in text) == is_lost


def restored_at_21(**fields):
    """Return a stream and its successor, whose first base is of hour 23, with the pin of that."""
    old = create(DATA, "a", HOUR)
    new = begin_generation(old, Event.FILLED, "a", 21 * HOUR)
    known = {"stream": "s", "base": "s-5.", "settings": "", "position": 1200, "checkpoint": 1210}
    fork = Fork(**known | fields, staged_at=20 * HOUR, time=21 * HOUR, release="v0")
    child = streamed("t", 12, 30, new, bases=[23])
    child.pieces[:] = [replace(piece, stream=replace(piece.stream, fork=fork)) for piece in child.pieces]
    return joined(streamed("s", 5, 20, old), child), new


def test_a_moment_before_the_first_base_of_restored_content_uses_the_base_that_it_came_from():
    listing, new = restored_at_21()
    cluster = facts([], {DATA: new}, continuous=listing)
    before, after = (plan(cluster, at=hour * HOUR).steps[0].snapshot for hour in (22, 24))
    assert (before.id, before.generation, before.time, before.release) == ("s-5.", new.generation, 22 * HOUR, "v0")
    assert before.replay.parent == Replay(stream="s", redo=500, consistent=501, end=1200)
    assert (before.replay.stream, before.replay.redo, before.replay.consistent) == ("t", 1200, 1211)
    assert (after.id, after.replay.parent) == ("t-23.", None)
    assert [span.since // HOUR for span in moments.spans(remaining(listing, 30, 20))] == [5, 21]


@pytest.mark.parametrize("lost", ["s-5.", "s11", "t12", "settings"])
def test_that_moment_is_refused_if_the_repository_lacks_a_part(lost):
    listing, new = restored_at_21(settings="settings" if lost == "settings" else "")
    for snapshots in (listing.pieces, listing.bases):
        snapshots[:] = [one for one in snapshots if one.id != lost]
    with pytest.raises((UnclearChoice, NoBackup)):
        plan(facts([], {DATA: new}, continuous=listing), at=22 * HOUR)
    assert moments.spans(listing)[-1].since == 23 * HOUR


def test_increments_are_thinned_with_age():
    minutes = range(0, 200 * 60, 5)
    increments = [
        replace(increment(0), id=str(minute), time=minute * 60_000, sequence=minute + 1) for minute in minutes
    ]
    ages = [200 * 60 - int(one.id) for one in remaining(Listing(increments=increments), 200, 168).increments]
    assert [age for age in ages if age <= 180] == list(range(180, 0, -5))
    assert 100 < len(ages) < 110 and max(ages) == 168 * 60


def test_a_gap_between_increments_outlasts_their_thinning():
    overdue = replace(increment(31), gap_since=20 * HOUR)
    kept = remaining(Listing(increments=[increment(10), overdue, increment(32)]), 100, 168)
    assert [(span.since // HOUR, span.until // HOUR) for span in moments.spans(kept)] == [(10, 20), (31, 32)]


@pytest.mark.parametrize(("event", "hours"), [(Event.MOVED, [(6, 14)]), (Event.FILLED, [(6, 8), (13, 14)])])
def test_the_moments_that_are_refused_are_a_gap_which_thinning_does_not_widen(event, hours):
    old = create(MEDIA, "a", HOUR)
    new = begin_generation(old, event, "b", 10 * HOUR)
    listing = Listing(increments=[increment(6, old), increment(8, old), increment(13, new), increment(14, new)])
    assert [(span.since // HOUR, span.until // HOUR) for span in moments.spans(remaining(listing, 100, 168))] == hours


def test_a_project_is_never_put_together_from_two_clusters():
    recovered = replace(pin("a", 10, "second"), restored=True)
    own = {"since": 10 * HOUR, "restored": True}
    increments = [replace(increment(8), cluster="old"), *(replace(increment(n, recovered), **own) for n in (11, 13))]
    snapshots = [taken(7, cluster="old"), taken(12, recovered, set_id="alone", **own)]
    cluster = facts(snapshots, {DATA: recovered, MEDIA: recovered}, continuous=Listing(increments=increments))
    with pytest.raises(UnclearChoice, match="shop/data would come from the cluster `this`, and shop/media from `old`"):
        plan(cluster)
    advised = plan(cluster, from_cluster="this", at=12 * HOUR)
    assert [(step.snapshot.cluster, step.snapshot.reaches) for step in advised.steps] == [("own", 12 * HOUR)] * 2
    assert advised.hazards == []
    assert [step.snapshot.cluster for step in plan(cluster, from_cluster="old").steps] == ["old", "old"]


@pytest.mark.parametrize(("hour", "is_hazard"), [(8, True), (12, False)])
def test_increments_must_reach_a_scheduled_backup_of_the_database(hour, is_hazard):
    cluster = facts([taken(10, set_id="alone")], {}, continuous=Listing(increments=[increment(hour)]))
    assert ["shop/data reaches" in hazard for hazard in plan(cluster).hazards] == [True] * is_hazard


def test_data_from_a_recovery_is_of_the_release_that_was_deployed_on_it():
    recovered = replace(pin(), restored=True, fill=Fill(generation=HOUR))
    stream = streamed("s", 5, 20, recovered)
    stream.bases[0] = replace(stream.bases[0], release="", restored=True)
    cluster = facts([], {DATA: recovered}, continuous=stream, periods={"v1": [Period(since=2 * HOUR)]})
    assert restored_releases(plan(cluster, at=8 * HOUR), cluster) == {DATA: "v1"}


@pytest.mark.parametrize("has_changed", [False, True])
def test_files_are_of_the_release_at_the_moment_and_lose_nothing_if_they_are_unchanged(has_changed):
    increments = [replace(increment(2), release="v1"), *[increment(20)] * has_changed]
    periods = {"v1": [Period(since=HOUR, until=11 * HOUR)], "v2": [Period(since=10 * HOUR)]}
    cluster = facts([], {MEDIA: pin()}, continuous=Listing(increments=increments), periods=periods, current=[MEDIA])
    result = plan(cluster, at=12 * HOUR)
    assert restored_releases(result, cluster) == {MEDIA: "v2"}
    assert ("are given up" in describe_step(result.steps[0], cluster, None)) == has_changed
