"""A real PostgreSQL comes back as it was at any moment, and its stream never harms it."""

import os
import random
import signal
import threading
from pathlib import Path

import pytest

from manor.data.backup import drill, restore
from manor.data.backup.before_migration import mark_volume
from manor.data.backup.continuous import maintenance, moments, replay
from manor.data.backup.continuous.last_writes import store_last_writes
from manor.data.backup.model import BackupFailed
from manor.data.backup.node import now_ms
from manor.data.backup.snapshots import ReplayedBase
from manor.host.kernel import process
from tests.data.backup.continuous.streamed import FILL, Streamed, kill_named, problems, processes_named
from tests.data.backup.test_dumps import POSTGRES
from tests.data.backup.test_methods import SERVERS, node  # noqa: F401
from tests.data.backup.test_node import KEY
from tests.lithos.conftest import guest, machine  # noqa: F401
from tests.waiting import NODE_ERRORS, wait_until

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(900)]
NEWEST = pytest.param("postgres18", marks=[pytest.mark.backups, pytest.mark.skipif(not SERVERS, reason="no servers")])


@pytest.mark.parametrize("servers", [None, NEWEST])
def test_a_database_returns_to_any_moment_twice_in_a_row(machine, node, request, servers):  # noqa: F811
    database = Streamed(machine, node, request, settings="-c wal_keep_size=64MB", servers=servers)
    database.query("create database other")
    is_writing = True

    def write_during_the_base():
        while is_writing:
            database.query(f"{FILL}; delete from filler; checkpoint")

    writer = threading.Thread(target=write_during_the_base)
    writer.start()
    database.start_service()
    try:
        database.wait_until_covered()
    finally:
        is_writing = False
        writer.join()
    database.query("insert into t values (1)")
    first = database.moment()
    database.query("drop database other")
    database.query(f"{FILL}; select pg_switch_wal(); insert into t values (2)")
    second = database.moment()
    database.query("drop table t")
    database.wait_until_covered()

    database.restore_to(first)
    assert database.rows() == [0, 1]
    assert database.run("psql -h 127.0.0.1 -U shop other -c 'select 1'").returncode == 0
    database.restore_to(second)
    assert database.rows() == [0, 1, 2]
    assert database.query("select count(*) from filler") == ["60000"]

    database.query("insert into t values (3)")
    database.wait_until_covered()
    database.restore_to(None)
    assert database.rows() == [0, 1, 2, 3]
    database.wait_until_covered()
    assert "replayed the WAL to" in drill.run_drill(node, KEY).text
    assert problems(database) is None


@pytest.mark.parametrize("is_timed", [True, False])
def test_wal_that_is_uploaded_after_the_plan_is_not_replayed(machine, node, request, is_timed):  # noqa: F811
    database = Streamed(machine, node, request)
    database.start_service()
    database.query("insert into t values (1)")
    database.wait_until_covered()
    [planned] = database.replays(database.moment() if is_timed else None)
    database.query("delete from t")
    database.wait_until_covered()
    database.restore_from(planned)
    assert database.rows() == [0, 1]


@pytest.mark.parametrize(
    "seed", [1, pytest.param(2, marks=pytest.mark.backups), pytest.param(3, marks=pytest.mark.backups)]
)
def test_random_restarts_moves_and_power_losses_keep_every_moment(machine, node, request, seed):  # noqa: F811
    rng = random.Random(seed)
    database = Streamed(machine, node, request)
    database.start_service()
    rows, history = [0], []

    def restart():
        machine.stop()
        database.start()

    def move():
        machine.stop()
        database.next_generation()
        database.start()

    def lose_power():
        database.kill_service()
        kill_named(database, "postgres")
        machine.stop()
        for state in node.directory.glob(f"volumes/{KEY}/streams/*/state.json"):
            state.write_text(state.read_text().replace(process.boot_id(), "an earlier boot"))
            with max((state.parent / "wal").glob("*[0-9A-F]"), default=state.with_name("none")).open("ab") as unflushed:
                unflushed.write(b"junk")
        database.start()
        database.start_service()

    def kill_receiver():
        kill_named(database, "pg_receivewal")

    def go_back():
        nonlocal rows
        moment, rows = rng.choice(history)
        database.restore_to(moment)
        assert database.rows() == rows

    steps = [restart, move, lose_power, kill_receiver, go_back, go_back]
    rng.shuffle(steps)
    for number, step in enumerate([*steps, go_back], 1):
        database.wait_until_covered()
        database.query(f"{FILL if rng.random() < 0.5 else ''}; insert into t values ({number})")
        rows = [*rows, number]
        history.append((database.moment(), rows))
        database.query(f"insert into t values ({-number})")
        rows = [-number, *rows]
        rows.sort()
        database.wait_until_covered()
        step()
    streams = {piece.stream.id for piece in database.listing().pieces}
    assert len(streams) <= database.generation  # neither a restart nor a power loss has needed a new base


def test_lost_wal_is_a_gap_that_a_new_base_closes_and_no_restore_passes(machine, node, request, monkeypatch):  # noqa: F811
    database = Streamed(machine, node, request, settings="-c max_wal_size=2MB -c min_wal_size=2MB")
    database.start_service()
    database.wait_until_covered()
    database.kill_service()
    wait_until(
        lambda: not processes_named(database, "pg_receivewal"), "the receiver's end", within_s=60, tolerate=NODE_ERRORS
    )
    for _ in range(2):
        database.query(f"{FILL}; checkpoint")
    in_gap = database.moment()
    database.start_service()
    database.wait_until_covered()
    before, after = moments.spans(database.listing())
    assert before.until < in_gap < after.since
    assert problems(database) is None

    # After a further gap, the replay might not need the segment that is damaged below.
    database.query("alter system set wal_keep_size = 64")  # MB
    database.query("select pg_reload_conf()")
    database.query(f"{FILL}; insert into t values (1)")
    database.wait_until_covered()
    assert len(moments.spans(database.listing())) == 2
    snapshot = max(database.replays(), key=lambda one: one.time)
    add_piece = replay._add_piece

    def damaging(damage):
        def add_damaged_piece(restic, piece, directory, scratch):
            add_piece(restic, piece, directory, scratch)
            damage(sorted(directory.glob("*[0-9A-F]"))[-2])

        return add_damaged_piece

    def flip_a_byte_of_a_record(segment):
        content = bytearray(segment.read_bytes())
        found = content.index(bytes.fromhex("00081800"), 100_000)  # in the header of a row
        content[found + 1] ^= 0xFF
        segment.write_bytes(content)

    for damage, message in ((Path.unlink, "has a gap in the segment"), (flip_a_byte_of_a_record, "too early")):
        monkeypatch.setattr(replay, "_add_piece", damaging(damage))
        with pytest.raises(BackupFailed, match=message):
            restore.stage(node, snapshot, KEY, "transfer")


def test_a_hung_receiver_a_lost_repository_and_a_full_disk_cost_only_protection(machine, node, request):  # noqa: F811
    database = Streamed(machine, node, request, settings="-c synchronous_standby_names=other")
    full = node.directory.with_name("full")
    patch = f"import shutil; usage = shutil.disk_usage; shutil.disk_usage = lambda path: usage(path)._replace(free=0) if Path('{full}').exists() else usage(path)"  # noqa: E501
    database.start_service(f"{patch}; streamer._STALLED_AFTER_S = 5")
    database.wait_until_covered()
    [receiver] = processes_named(database, "pg_receivewal")
    assert sorted(os.listdir(f"/proc/{receiver}/fd/3/..")) == sorted(os.listdir(f"/proc/{receiver}/fd/3"))
    assert database.query("select count(*) from pg_replication_slots") == ["0"]
    assert database.query("select flush_lsn is null from pg_stat_replication") == ["t"]

    def write(number):
        database.query(f"set synchronous_commit = local; {FILL}; insert into t values ({number})")

    os.kill(receiver, signal.SIGSTOP)
    write(1)
    wait_until(
        lambda: receiver not in processes_named(database, "pg_receivewal"),
        "the end of that receiver",
        tolerate=NODE_ERRORS,
    )
    database.wait_until_covered()

    repository = Path(node.config().repository.location)
    repository.rename(repository.with_name("away"))
    write(2)
    wait_until(
        lambda: "is interrupted: the repository does not exist" in (problems(database) or ""),
        "the gap",
        tolerate=NODE_ERRORS,
    )
    full.touch()
    wait_until(
        lambda: not any(node.directory.glob(f"volumes/{KEY}/streams/*")),
        "an empty spool",
        within_s=60,
        tolerate=NODE_ERRORS,
    )
    wait_until(lambda: "disk is full" in (problems(database) or ""), "the cause", within_s=60, tolerate=NODE_ERRORS)
    write(3)

    full.unlink()
    repository.with_name("away").rename(repository)
    database.wait_until_covered()
    wait_until(lambda: problems(database) is None, "the end of the problem", within_s=60, tolerate=NODE_ERRORS)
    database.restore_to(None)
    assert database.rows() == [0, 1, 2, 3]


@pytest.mark.parametrize(
    ("prefix", "settings", "message"),
    [
        ("rm /usr/lib/postgresql/*/bin/pg_receivewal /usr/bin/pg_receivewal -f", "", "the image lacks `pg_receivewal`"),
        pytest.param(
            "", "-c wal_level=minimal -c max_wal_senders=0", "`wal_level` above minimal", marks=pytest.mark.backups
        ),
        pytest.param(
            "echo host all all all trust > /hba; echo local all all trust >> /hba",
            "-c hba_file=/hba",
            "the line `local replication all md5`",
            marks=pytest.mark.backups,
        ),
        pytest.param("", "-c full_page_writes=off", "`full_page_writes` is off", marks=pytest.mark.backups),
    ],
)
def test_a_database_that_cannot_stream_says_why_and_gets_increments(machine, node, request, prefix, settings, message):  # noqa: F811
    database = Streamed(machine, node, request, f"{prefix}{POSTGRES.format(options='')}", settings)
    database.query("checkpoint")
    database.start_service("increments.EVERY_S = 1; streamer._REFUSED_MAX_S = 3")
    wait_until(
        lambda: bool(database.continuity() and database.continuity().obstacle), "the obstacle", tolerate=NODE_ERRORS
    )
    assert message in database.continuity().obstacle
    wait_until(lambda: database.listing().increments, "an increment", tolerate=NODE_ERRORS)
    assert database.listing().increments[0].method == "paused"
    assert problems(database) is None


@pytest.mark.parametrize("is_stream_behind", [False, True])
def test_a_deleted_database_gets_an_increment_if_its_stream_lacks_writes(machine, node, request, is_stream_behind):  # noqa: F811
    database = Streamed(machine, node, request)
    database.start_service()
    database.wait_until_covered()
    if is_stream_behind:
        database.kill_service()
        kill_named(database, "pg_receivewal")
    database.query("insert into t values (1)")
    machine.stop()
    if is_stream_behind:
        database.start_service()
    store_last_writes(node, KEY)

    latest = max(moments.candidates(database.listing(), None), key=lambda snapshot: snapshot.time)
    assert (not isinstance(latest, ReplayedBase)) == is_stream_behind
    database.kill_service()
    database.start()
    database.query("delete from t")
    database.restore_from(latest)
    assert database.rows() == [0, 1]


@pytest.mark.parametrize("is_stream_behind", [False, True])
def test_a_restore_point_is_a_backup_only_without_the_stream(machine, node, request, monkeypatch, is_stream_behind):  # noqa: F811
    database = Streamed(machine, node, request)
    database.start_service()
    database.wait_until_covered()
    wait_until(lambda: node.status(KEY).continuity.is_wal, "the stream's status", tolerate=AttributeError)
    if is_stream_behind:
        monkeypatch.setattr(maintenance, "_CAUGHT_UP_WITHIN_S", 0.1)
        database.kill_service()
    database.query("insert into t values (1)")
    written_at = now_ms()

    method = mark_volume(node, KEY, "0b7c41d9").method
    assert [(one.method, one.in_set) for one in node.restic().snapshots()] == [(method, "0b7c41d9")] * is_stream_behind
    assert (max(span.until for span in moments.spans(database.listing())) < written_at) == is_stream_behind
