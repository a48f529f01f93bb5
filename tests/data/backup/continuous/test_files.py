"""Increments of a volume of files, and a second node's copy of a stream, with the real restic."""

import os
import time
from concurrent.futures import ThreadPoolExecutor, wait
from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from manor.data.backup import daemon, paused_copy, restore, take
from manor.data.backup.choice.candidates import with_later_files
from manor.data.backup.continuous import increments, maintenance, moments, second_copy, service, span_summary
from manor.data.backup.continuous.last_writes import store_last_writes
from manor.data.backup.continuous.model import Base, Stream
from manor.data.backup.continuous.repository import list_continuous
from manor.data.backup.continuous.spool import Diverged, Spool
from manor.data.backup.node import now_ms
from manor.host.volumes.disk.volume import Volume
from manor.http.errors import HttpProblem
from manor.model.backup_status import Continuity
from manor.model.wal_copies import WalChunk
from manor.verwalter.backup_files import read_backup_status
from manor.verwalter.health.backup_errors import describe_backup_errors
from manor.verwalter.wal_copies import store_chunk
from tests.data.backup.continuous.streamed import pin_volume, turn_on
from tests.data.backup.test_node import KEY, node  # noqa: F401
from tests.waiting import NODE_ERRORS, wait_until

pytestmark = pytest.mark.system
SEGMENT = 1 << 22


@pytest.mark.slow
def test_a_volume_returns_to_a_moment_between_two_increments(node, tmp_path, monkeypatch):  # noqa: F811
    monkeypatch.setattr(paused_copy, "_COARSE_NS", 0)
    pin_volume(node)
    turn_on(node)
    volume = node.target(KEY).path
    (tmp_path / "outside").mkdir()
    (volume / "link").symlink_to(tmp_path / "outside")
    for name in ("deleted later", "changed"):
        (volume / name).write_text("old")
    for _ in range(2):
        assert increments.back_up_changes(node, KEY, is_streamable=True).protected_until
    assert len(list_continuous(node.restic()).increments) == 1
    assert node.restic().snapshots() == []

    (volume / "link").unlink()
    for name in ("link/in [time]*", "changed"):
        (volume / name).parent.mkdir(exist_ok=True)
        (volume / name).write_text("new")
    time.sleep(0.05)
    moment = now_ms()
    time.sleep(0.05)
    (volume / "too late").write_text("new")
    (volume / "deleted later").unlink()
    increments.back_up_changes(node, KEY, is_streamable=True)

    first, second = sorted(list_continuous(node.restic()).increments, key=lambda one: one.sequence)
    data = restore.fetch(node, with_later_files(first, [second], moment), tmp_path / "fetched").data
    files = {str(file.relative_to(data)): file.read_text() for file in data.rglob("*") if file.is_file()}
    assert files == {"deleted later": "old", "changed": "new", "link/in [time]*": "new"}
    assert os.listdir(tmp_path / "outside") == []

    assert maintenance.forget_expired(node, now_ms() + 2 * 86_400_000) == 1
    assert list_continuous(node.restic()).increments == [second]


@pytest.mark.slow
def test_an_overdue_increment_leaves_a_gap_but_a_quiet_time_does_not(node, monkeypatch):  # noqa: F811
    monkeypatch.setattr(paused_copy, "_COARSE_NS", 0)
    pin_volume(node)
    turn_on(node)
    for minutes, changes in ((0, True), (10, False), (20, True), (600, True)):
        monkeypatch.setattr(increments, "now_ms", lambda minutes=minutes: now_ms() + minutes * 60_000)
        if changes:
            (node.target(KEY).path / str(minutes)).touch()
        increments.back_up_changes(node, KEY, is_streamable=True)
    assert [len(span.snapshot_ids) for span in moments.spans(list_continuous(node.restic()))] == [2, 1]


@pytest.mark.slow
@pytest.mark.parametrize("is_undone", [False, True])
def test_the_files_that_a_restore_replaces_get_a_last_increment(node, tmp_path, is_undone):  # noqa: F811
    pin_volume(node)
    turn_on(node)
    volume = node.target(KEY).path
    (volume / "early").touch()
    increments.back_up_changes(node, KEY, is_streamable=True)
    [first] = list_continuous(node.restic()).increments
    restore.stage(node, first, KEY, "transfer")
    (volume / "during the restore").touch()
    time.sleep(0.05)
    moment = now_ms()
    generation = moment + 2
    time.sleep(0.01)
    Volume(volume).activate("transfer")
    [directory] = os.listdir(volume.parent / ".replaced")
    kept = {"operation": "a", "directory": directory, "volumes": [KEY], "stopped_at": moment, "generation": generation}
    latest = now_ms() if is_undone else generation
    pin_volume(node, latest, fill={"generation": latest, "earlier_origins": [1, 2]}, kept=[kept])
    for _ in range(2):
        increments.back_up_changes(node, KEY, is_streamable=True)

    listed = sorted(list_continuous(node.restic()).increments, key=lambda one: one.sequence)
    [last] = [one for one in listed[1:] if one.generation == 1]
    assert (last.time, last.gap_since, listed[-1].generation) == (generation - 1, 0, latest)
    assert (last.earlier_origins, listed[-1].earlier_origins) == ((), (1, 2))
    data = restore.fetch(node, with_later_files(first, listed[1:], moment), tmp_path / "fetched").data
    assert sorted(os.listdir(data)) == ["during the restore", "early"]


def call_during_a_slow_backup(node, monkeypatch, function, argument):  # noqa: F811
    monkeypatch.setattr(paused_copy, "_COARSE_NS", 0)
    pin_volume(node)
    turn_on(node)
    (node.target(KEY).path / "upload").touch()
    node.update_status(KEY, continuity=Continuity(every_s=3600))
    with ThreadPoolExecutor(1) as pool:
        with node.locked(KEY, wait=False):
            current = pool.submit(function, node, argument)
            assert not wait([current], timeout=1).done
        return current.result()


@pytest.mark.slow
def test_a_restore_gets_the_latest_files_of_a_slow_volume_whose_increment_is_running(node, monkeypatch):  # noqa: F811
    assert call_during_a_slow_backup(node, monkeypatch, maintenance.catch_up, "shop") == [KEY]
    assert len(list_continuous(node.restic()).increments) == 1


@pytest.mark.slow
def test_a_volume_that_is_about_to_be_deleted_gets_an_increment_however_long_that_takes(node, monkeypatch):  # noqa: F811
    call_during_a_slow_backup(node, monkeypatch, store_last_writes, KEY)
    node.update_status(KEY, continuity=None)  # as just after `manor backup enable`
    store_last_writes(node, KEY)
    assert [one.origin for one in list_continuous(node.restic()).increments] == [1, 1], "also without a change"


@pytest.mark.slow
def test_an_increment_before_a_restore_gets_a_witness_if_a_file_was_deleted_during_it(node, monkeypatch):  # noqa: F811
    monkeypatch.setattr(paused_copy, "_COARSE_NS", 0)
    pin_volume(node)
    turn_on(node)
    node.update_status(KEY, continuity=Continuity(every_s=300))
    upload = node.target(KEY).path / "upload"
    upload.touch()
    store = take.store
    monkeypatch.setattr(take, "store", lambda *words, **options: upload.unlink(True) or store(*words, **options))
    for _ in range(2):
        assert maintenance.catch_up(node, "shop") == [KEY]
        assert len(list_continuous(node.restic()).increments) == 2


@pytest.mark.slow
def test_a_lost_increment_is_replaced_although_nothing_has_changed(node, monkeypatch):  # noqa: F811
    monkeypatch.setattr(paused_copy, "_COARSE_NS", 0)
    monkeypatch.setattr(service, "FIRST_INCREMENT_AFTER_S", 0)
    monkeypatch.setattr(span_summary, "_CHECK_EVERY_S", 1)
    monkeypatch.setattr(span_summary, "_LISTINGS_APART_S", 1)
    pin_volume(node)
    turn_on(node)
    running = service.Service(node)

    def tick_until(what, condition):
        wait_until(lambda: running.tick() and condition(node.status(KEY).continuity), what, tolerate=NODE_ERRORS)

    tick_until("an increment", lambda continuity: continuity.protected_until)
    [first] = list_continuous(node.restic()).increments
    node.restic().run_unlocking(["forget", first.id])
    tick_until("the problem", lambda continuity: continuity.failure and "has lost a part" in continuity.failure.text)
    tick_until("its end", lambda continuity: continuity.protected_until and not continuity.failure)
    assert len(list_continuous(node.restic()).increments) == 1


@pytest.mark.parametrize("crashing", ["__init__", "_maintain"])
def test_a_process_that_always_crashes_is_a_problem_until_one_has_stored(node, monkeypatch, crashing):  # noqa: F811
    def problem(minutes):
        return describe_backup_errors(read_backup_status(node.status_file), now_ms() + minutes * 60_000)

    def supervise_until(what, condition):
        wait_until(lambda: supervisor.supervise(node) or condition(), what, tolerate=NODE_ERRORS)

    def crash(*_):
        with crashes.open("a") as file:
            file.write("x")
        os._exit(1)

    pin_volume(node)
    turn_on(node)
    node.follow_pin(KEY, node.pin(KEY))
    node.publish_due_times({KEY: None})
    crashes = node.directory / "crashes"
    crashes.touch()
    supervisor = daemon._ContinuousBackups()
    try:
        with monkeypatch.context() as patch:
            patch.setattr(service.Service, crashing, crash)
            supervise_until("a crash", crashes.read_text)
            since = node.status(KEY).awaited_since
            supervise_until("more crashes", lambda: len(crashes.read_text()) > 2)
        assert (problem(0), node.status(KEY).awaited_since) == (None, since)
        assert "the continuous backup of shop/data is interrupted: it stores nothing" in problem(6)
        monkeypatch.setattr(service, "FIRST_INCREMENT_AFTER_S", 0)
        supervise_until("the first increment", lambda: problem(6) is None)
        assert list_continuous(node.restic()).increments
    finally:
        supervisor.stop(node)


@pytest.mark.parametrize("window_s", [None, 0.0])
def test_a_node_reports_whether_a_window_was_ever_chosen(node, window_s):  # noqa: F811
    node.config_file.write_bytes(msgspec.json.encode(replace(node.config(), window_s=window_s)))
    assert node.follow_repository().is_window_unset == (window_s is None)


def make_spool(directory):
    identity = {"volume": KEY, "cluster": "old", "volume_id": "", "generation": 1, "node": "b", "repository": ""}
    sizes = {"system_id": "1", "timeline": 1, "segment_bytes": SEGMENT, "page_bytes": 8192}
    spool = Spool.create(directory, Stream(id="0" * 16, directory=".", **identity, **sizes), SEGMENT, 1)
    spool.piece = replace(spool.piece, bases=(Base(id="base", redo=SEGMENT, end=SEGMENT, time=1),), until=5)
    return spool


def test_a_spool_notices_other_wal_for_a_position(tmp_path):
    spool = make_spool(tmp_path)
    spool.add(SEGMENT, b"abc")
    spool.add(SEGMENT, b"abcde")
    with pytest.raises(Diverged):
        spool.add(SEGMENT + 2, b"cDe")
    assert (spool.read(SEGMENT, 99), spool.piece.end) == (b"abcde", SEGMENT + 5)


@pytest.mark.slow
def test_a_second_node_gets_all_that_the_repository_lacks_and_uploads_it(node, tmp_path, monkeypatch):  # noqa: F811
    holders = {"first": tmp_path / "first", "second": node.wal_copies}
    chosen = "first"

    def relay(_method, _path, body):
        store_chunk(holders[chosen], msgspec.msgpack.decode(body, type=WalChunk))
        return SimpleNamespace(body=chosen.encode())

    monkeypatch.setattr(second_copy, "own_agent", lambda _: SimpleNamespace(ask=relay, check=lambda *_: None))
    monkeypatch.setattr(second_copy, "_RETRY_S", 0)
    monkeypatch.setattr(second_copy, "_TURN_S", 60)
    spool = make_spool(tmp_path / "spools")
    sender = second_copy.Sender(node, spool)
    segments = [os.urandom(size) for size in (SEGMENT, 3 << 20, 100)]
    for number, content in enumerate(segments, 1):
        spool.add(number * SEGMENT, content)
    sender.tick(0)
    assert sender.holder == "first"

    chosen = "second"
    spool.add(3 * SEGMENT + 100, b"more")
    for _ in range(2):
        sender.tick(2 * SEGMENT + 7)
    [copy] = second_copy.find_copies(node)
    assert [file.read_bytes() for file in sorted((copy / "wal").iterdir())] == [segments[1], segments[2] + b"more"]

    assert maintenance.upload_silent_copies(node) and list_continuous(node.restic()).pieces == []
    os.utime(copy / "piece.json", (1, 1))
    maintenance.upload_silent_copies(node)
    [piece] = list_continuous(node.restic()).pieces
    assert (piece.start, piece.end, piece.until) == (2 * SEGMENT, spool.piece.end, 5)
    assert second_copy.find_copies(node) == []


def test_a_chunk_that_leaves_a_hole_is_refused(tmp_path):
    names = {"volume": KEY, "stream": "0" * 16, "segment": "1" * 24, "first_segment": "1" * 24}
    with pytest.raises(HttpProblem, match="lacks the WAL before that"):
        store_chunk(tmp_path, WalChunk(offset=5, data=b"x", header=b"", **names))
