"""Taking, expiring and fetching backups with the real restic, in a directory repository."""

import contextlib
import os
import signal
import sqlite3
import subprocess
import sys
import tarfile
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import msgspec
import pytest

from manor.config.errors import ManorError
from manor.data.backup import daemon, databases, dumps, methods, on_node, paused_copy, restore, stored, take
from manor.data.backup.continuous.jobs import Job, Outcome
from manor.data.backup.inside import containers_using
from manor.data.backup.model import BackupFailed, Capture, PublishedPoint
from manor.data.backup.pending_swap import is_being_replaced
from manor.data.backup.protocol import CheckRepository, ListSnapshots
from manor.data.backup.restic import Restic, classify
from manor.host.backup_settings import BackupConfig, Repository
from manor.host.databases.survey import find_servers
from manor.host.lithos_files.state import Record, RecordStore
from manor.host.volumes.disk.volume import Volume
from manor.lithos.process_config import Places, read_master
from manor.model.backup_status import LATE_AFTER_MS
from manor.model.volumes.pin import RestorePoint
from manor.verwalter.backup_files import read_backup_status
from manor.verwalter.health.backup_errors import describe_backup_errors
from tests.data.backup.places import ROOT, node_at
from tests.waiting import NODE_ERRORS, wait_until

pytestmark = pytest.mark.system
KEY = "shop/data"


def configure(node, cluster, key="recovery"):
    repository = Repository(location=str(node.directory.with_name("repository")), key=key)
    config = BackupConfig(repository=repository, cluster=cluster, keep={"last": 1})
    node.config_file.write_bytes(msgspec.json.encode(config))


def make_node(directory, name="a"):
    (directory / "sandboxes").mkdir(parents=True)
    (directory / "master.yaml").write_text("{}\n")
    (directory / "sandboxes/shop.yaml").write_text(f"volumes-dir: {directory}/volumes/shop\n")
    (directory / "volumes/shop/data").mkdir(parents=True)
    return node_at(directory, name)


@pytest.fixture
def node(tmp_path):
    node = make_node(tmp_path)
    configure(node, "old")
    node.restic().run(["init"])
    return node


@pytest.mark.parametrize("directory", [".", "18/docker"])
def test_a_stored_archive_is_restored_without_its_replication_slots(node, directory):
    data = node.target(KEY).path / directory
    for name in ("PG_VERSION", "global/pg_control", "pg_replslot/sync/state", "pg_replslot/standby.dropped"):
        (data / name).parent.mkdir(parents=True, exist_ok=True)
        (data / name).write_text("18\n")
    (node.stored / KEY).mkdir(parents=True)
    with tarfile.open(node.stored / KEY / "20261224T180000Z.tar.gz", "w:gz") as archive:
        archive.add(node.target(KEY).path, ".")
    restore.stage(node, stored.list_stored(node)[0], KEY, "transfer")
    Volume(node.target(KEY).path).activate("transfer")
    assert os.listdir(data / "pg_replslot") == []
    assert list(restore.read_notes(node.target(KEY)).dropped_slots) == ["standby", "sync"]


def test_a_restore_has_owners_links_and_consistent_copies_and_keeps_what_it_replaces(node):
    volume = node.target(KEY).path
    (volume / "upload").write_text("live")
    database = sqlite3.connect(volume / "app[1].db", isolation_level=None)
    database.executescript("pragma journal_mode = wal; create table t (n); insert into t values (7)")
    (volume / "link").symlink_to(node.config_file)
    for path in (volume, volume / "upload"):
        os.chown(path, 999, 998)
    take.back_up(node, KEY)
    database.execute("delete from t")
    database.close()
    (volume / "upload").write_text("later")

    [snapshot] = node.restic().snapshots(KEY)
    restore.stage(node, snapshot, KEY, "transfer")
    replaced = Volume(volume).activate("transfer")

    assert snapshot.method == "paused"
    assert sorted(os.listdir(volume)) == ["app[1].db", "app[1].db-wal", "link", "upload"]
    assert (volume / "upload").read_text() == "live"
    with contextlib.closing(sqlite3.connect(volume / "app[1].db")) as restored:
        assert restored.execute("select n from t").fetchall() == [(7,)]
    assert (volume / "link").readlink() == node.config_file
    assert {(path.stat().st_uid, path.stat().st_gid) for path in (volume, volume / "upload")} == {(999, 998)}
    assert (replaced / "upload").read_text() == "later"


@pytest.mark.slow
def test_retention_spares_other_clusters_and_a_failed_dump_leaves_no_snapshot(node, monkeypatch):
    def partial_dump(output):
        output.write(b"half")
        raise ManorError("the database exited")

    old = take.back_up(node, KEY)
    configure(node, "new")
    take.back_up(node, KEY)
    newest = take.back_up(node, KEY)
    monkeypatch.setattr(dumps, "by_declared_command", lambda *_: Capture("command", stream=partial_dump))
    with pytest.raises(ManorError, match="database exited"):
        take.back_up(node, KEY)
    assert take.apply_retention(node, KEY)
    assert [snapshot.id[:8] for snapshot in node.restic().snapshots()] == [old.id[:8], newest.id[:8]]
    assert node.status(KEY).snapshot == newest.id


@pytest.mark.slow
def test_failures_have_a_cause(node, tmp_path):
    def cause(location, key="recovery"):
        with pytest.raises(BackupFailed) as raised:
            Restic(Repository(location=location, key=key), node.directory).repository_id()
        return raised.value.cause

    assert cause(str(tmp_path / "repository"), "wrong") == "wrong_key"
    assert cause(str(tmp_path / "nothing")) == "missing"
    assert cause("s3:http://127.0.0.1:1/bucket") == "credentials"  # refused before restic starts

    node.update_status(KEY, running_since=1)
    pins = {KEY: {"host": node.name, "ts": 1, "exists": True}}
    node.schedule_file.write_bytes(msgspec.json.encode({"data": {"state": {"_cluster": {"volumes": pins}}}}))
    node.update_status(KEY, last_attempt=daemon.now_ms() + 30_000)
    daemon.take_due_backups(node)
    daemon.publish_due_times(node)
    errors = describe_backup_errors(read_backup_status(node.status_file), 0)
    assert errors == "the backup of shop/data failed: it was killed"
    node.update_status(KEY, failure=None)
    backups = read_backup_status(node.status_file)
    assert describe_backup_errors(backups, backups.due[KEY] + LATE_AFTER_MS) is None
    assert describe_backup_errors(backups, backups.due[KEY] + LATE_AFTER_MS + 1) == "the backup of shop/data is late"


@pytest.mark.slow
def test_the_lock_of_a_killed_backup_is_removed(node, tmp_path):
    environment = {"RESTIC_REPOSITORY": str(tmp_path / "repository"), "RESTIC_PASSWORD": "recovery", "PATH": os.defpath}
    with subprocess.Popen(["restic", "--no-cache", "backup", "--stdin"], stdin=subprocess.PIPE, env=environment) as run:
        wait_until(lambda: any(tmp_path.glob(f"repository/locks/{'?' * 64}")), "its lock", tolerate=NODE_ERRORS)
        run.kill()
    node.restic().run_unlocking(["prune"])
    assert not os.listdir(tmp_path / "repository/locks")


@pytest.mark.slow
def test_two_nodes_share_a_repository_and_a_failure_of_retention_is_a_problem(node, tmp_path, monkeypatch):
    other = make_node(tmp_path / "other", "b")
    other.config_file.write_bytes(node.config_file.read_bytes())
    other.target(KEY).path.rename(other.target("shop/files").path)
    (other.target("shop/files").path / "note").write_text("of b")
    take.back_up(node, KEY)

    def back_up_and_expire(one, key):
        snapshot = take.back_up(one, key)
        daemon.expire_backups(one, [key])
        return snapshot

    with ThreadPoolExecutor(2) as pool:
        newest = list(pool.map(back_up_and_expire, (node, other), (KEY, "shop/files")))
    assert {one.id[:8] for one in node.restic().snapshots()} == {one.id[:8] for one in newest}
    assert (restore.fetch(node, newest[1], tmp_path / "fetched").data / "note").read_text() == "of b"

    node.publish_due_times({KEY: None})
    (tmp_path / "repository").rename(tmp_path / "unmounted")
    with pytest.raises(BackupFailed):
        daemon.expire_backups(node, [KEY])
    errors = describe_backup_errors(read_backup_status(node.status_file), 0)
    assert errors == "old backups of shop/data cannot be deleted: the repository does not exist"


KILLED_RESTORE = """
import os, signal, sys
from pathlib import Path
from manor.data.backup import restore, stored
from manor.host.volumes.disk import volume as disk
from tests.data.backup.places import node_at

node = node_at(Path(sys.argv[1]))
[snapshot], volume = stored.list_stored(node), disk.Volume(node.target("shop/data").path)

def kill_at(step):
    def count(event, _):
        nonlocal step
        if event in ("os.rename", "os.remove", "os.rmdir", "os.chown", "subprocess.Popen", "exchange", "exchanged"):
            if (step := step - 1) == 0:
                os.kill(os.getpid(), signal.SIGKILL)
    sys.addaudithook(count)

exchange = disk.exchange
disk.exchange = lambda *paths: (sys.audit("exchange"), exchange(*paths), sys.audit("exchanged"))
disk.sync_file_system = lambda _: None  # other tests keep the disk busy
for line in sys.stdin:
    if (child := os.fork()) == 0:
        kill_at(int(line))
        restore.stage(node, snapshot, "shop/data", line)
        volume.activate(line)
        os._exit(0)
    print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), flush=True)
"""


@pytest.mark.slow
def test_a_restore_that_is_killed_at_any_step_loses_nothing(tmp_path):
    node = make_node(tmp_path)
    volume = node.target(KEY).path

    def write(text):
        for name in ("one", "two"):
            (volume / name).write_text(text)

    def content(directory):
        return [file.read_text() for file in directory.iterdir()]

    write("saved")
    (node.stored / KEY).mkdir(parents=True)
    with tarfile.open(node.stored / KEY / "20261224T180000Z.tar.gz", "w:gz") as archive:
        archive.add(volume, ".")
    assert [one.time for one in stored.list_stored(node)] == [1_798_135_200_000]
    words, outcomes = [sys.executable, "-c", KILLED_RESTORE, tmp_path], []
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=ROOT) as restorer:

        def attempt(step):
            print(step, file=restorer.stdin, flush=True)
            return int(restorer.stdout.readline())

        for step in range(1, 200):
            write(latest := f"before attempt {step}")
            status, is_restored = attempt(step), content(volume) == ["saved"] * 2
            holders = (volume.parent / ".replaced").iterdir() if is_restored else [volume]
            assert [latest] * 2 in map(content, holders)
            outcomes.append((status, is_restored))
            assert attempt(0) == 0 and content(volume) == ["saved"] * 2  # it can be repeated
            if status == 0:
                break
    assert set(outcomes) == {(-9, False), (-9, True), (0, True)}


def test_a_database_that_changes_too_much_is_never_frozen(tmp_path, monkeypatch):
    node = make_node(tmp_path)
    target = node.target(KEY)
    with contextlib.closing(sqlite3.connect(target.path / "app.db")) as database:
        database.execute("create table t (n)")
    monkeypatch.setattr(paused_copy, "MAPPED_FILES", {"app.db"})  # so it counts as changed in every pass
    monkeypatch.setattr(paused_copy, "EXPECTED_PAUSE_MAX_S", 0)
    monkeypatch.setattr(paused_copy, "SHORT_COPY_BYTES", 0)
    monkeypatch.setattr(paused_copy, "_paused", lambda *_: pytest.fail("it was frozen"))
    with pytest.raises(BackupFailed, match="changes too much for a short pause; give the volume a dump `command`"):
        methods.capture_files(target, tmp_path)


@pytest.mark.parametrize("name", ["ibdata1", "global/pg_control"])
def test_a_database_without_its_log_is_not_called_consistent(tmp_path, name):
    target = make_node(tmp_path).target(KEY)
    (target.path / "global").mkdir()
    (target.path / name).write_text("data")
    (target.path / "pg_wal").symlink_to("/wal")
    assert methods.capture_files(target, tmp_path).method == "live"


def test_a_database_that_shares_its_volume_is_not_copied_live_nor_dumped_alone(tmp_path, monkeypatch):
    target = make_node(tmp_path).target(KEY)
    for name in ("db/global/pg_control", "db/pg_wal/1", ".psql_history", "redis/dump.rdb"):
        (target.path / name).parent.mkdir(parents=True, exist_ok=True)
        (target.path / name).write_text("data")
    monkeypatch.setattr(methods, "find_memory_server", lambda _: SimpleNamespace(has_log=False, save=lambda _: None))
    assert methods.capture_files(target, tmp_path).method == "paused"

    monkeypatch.setattr(dumps.inside, "containers_using", lambda _: ["its container"])
    monkeypatch.setattr(databases, "processes", lambda *_: [1])
    with pytest.raises(BackupFailed, match=r"a dump would leave out 'redis/dump\.rdb'"):
        dumps.by_own_program(target, find_servers(target.path), BackupFailed("method", "too busy"))
    (target.path / "redis/dump.rdb").unlink()
    assert dumps.file_beside(target.path, "db") is None


def test_a_backup_waits_for_a_swap_and_retention_is_repeated_when_locked_or_full(tmp_path, monkeypatch):
    node, calls = make_node(tmp_path), []
    configure(node, "old")
    pins = {KEY: {"host": node.name, "ts": 1, "exists": True}}
    node.schedule_file.write_bytes(msgspec.json.encode({"data": {"state": {"_cluster": {"volumes": pins}}}}))

    def fail(cause):
        calls.append(cause)
        raise BackupFailed(cause, cause)

    monkeypatch.setattr(take, "_take", lambda *_: fail("full"))
    monkeypatch.setattr(daemon, "apply_retention", lambda *_: fail("locked"))
    node.update_status(KEY, since=1)
    volume = Volume(node.target(KEY).path)
    with node.locked(KEY), volume.staging("transfer"):
        assert is_being_replaced(node, KEY)
    daemon.take_due_backups(node)
    assert calls == []

    volume.activate("transfer")
    daemon.take_due_backups(node)
    node.update_status(KEY, last_attempt=daemon.now_ms() + 30_000)
    daemon.take_due_backups(node)
    assert (calls, node.status(KEY).retention_failure) == (["full", "locked"], None)
    monkeypatch.setattr(daemon, "now_ms", lambda: node.status(KEY).retention_retry)
    node.update_status(KEY, last_attempt=daemon.now_ms())
    daemon.take_due_backups(node)
    assert node.status(KEY).retention_failure.cause == "locked"


@pytest.mark.slow
def test_a_repository_that_a_lost_node_has_locked_can_be_enabled_and_restored_from(node, tmp_path):
    snapshot = take.back_up(node, KEY)
    environment = {"RESTIC_REPOSITORY": str(tmp_path / "repository"), "RESTIC_PASSWORD": "recovery", "PATH": os.defpath}
    words = ["restic", "--no-cache", "key", "passwd"]  # it waits for its input, with an exclusive lock
    with subprocess.Popen(words, stdin=subprocess.PIPE, env=environment) as run:
        wait_until(lambda: any(tmp_path.glob(f"repository/locks/{'?' * 64}")), "its lock", tolerate=NODE_ERRORS)
        assert on_node.perform(node, CheckRepository()).unwritable.cause == "locked"
        restore.stage(node, snapshot, KEY, "transfer")
        run.kill()


def test_a_full_sftp_server_is_recognised_and_stack_traces_are_left_out():
    retry = 'Save(<lock/64e2>) returned error, retrying after 552ms: Write: sftp: "Failure" (SSH_FX_FAILURE)\n'
    trace = "main.main\n\tcmd/restic/main.go:98\nruntime.goexit\n\truntime/asm_amd64.s:1594\nunable to create lock\n"
    assert classify(retry + trace).cause == "full"
    assert str(classify(f"read-only file system\n{trace}")) == "restic: read-only file system; unable to create lock"


def test_an_attempt_before_enable_leaves_no_problem(tmp_path):
    node = make_node(tmp_path)
    with pytest.raises(ManorError, match="not enabled"):
        take.back_up(node, KEY)
    assert node.status(KEY).failure is None


def test_containers_are_found_if_the_project_has_a_disk_of_its_own(tmp_path, request):
    target = make_node(tmp_path).target(KEY)
    target.master.write_text(f"runtime-dir: {tmp_path}/run\n")
    records = Places.of(read_master(target.master).value, target.master).records
    records.mkdir(parents=True)
    subprocess.run(["mount", "-t", "tmpfs", "disk", target.path.parent], check=True)
    request.addfinalizer(lambda: subprocess.run(["umount", "--lazy", target.path.parent], check=True))
    target.path.mkdir()
    script = 'mkdir "$1"; mount --bind "$0" "$1"; echo; exec cat'
    words = ["unshare", "--mount", "sh", "-ec", script, target.path, tmp_path / "inside"]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as container:
        container.stdout.readline()
        common = {
            "owner": "master",
            "config": '{"config": "/c.yaml", "image": "i"}',
            "boot_id": "b",
            "state": "running",
        }
        for name, pid in (("shop/db.0", container.pid), ("shop/web.0", os.getpid())):
            RecordStore(records).write(Record(name=name, id=f"{pid:016}", init_pid=pid, **common))
        assert [record.name for record in containers_using(target)] == ["shop/db.0"]


def test_a_restore_point_reaches_the_repository_once_and_is_no_backup(node):
    point = RestorePoint(backup_ts=2, generation=5, is_replaced=True)
    pins = {KEY: {"host": node.name, "ts": 7, "exists": True, "restore_point": point}}
    node.schedule_file.write_bytes(msgspec.json.encode({"data": {"state": {"_cluster": {"volumes": pins}}}}))
    daemon.publish_restore_points(node)
    daemon.publish_restore_points(node)
    listing = on_node.perform(node, ListSnapshots())
    assert listing.restore_points == [PublishedPoint(volume=KEY, cluster="old", point=point)]
    assert listing.snapshots == []


@pytest.mark.slow
def test_the_lock_of_a_backup_that_has_given_way_is_removed(node, monkeypatch):
    monkeypatch.setattr(daemon, "_UNLOCK_EVERY_S", 0)
    restic = node.restic()
    job = Job(Outcome[bytes])
    job.start(lambda: restic.run_unlocking(["backup", "--stdin"], stream=lambda _: signal.pause()))
    try:
        [lock] = wait_until(restic.locks, "the backup's lock")
        pid = msgspec.json.decode(restic.run(["cat", "lock", "--no-lock", "--quiet", lock]))["pid"]
        assert restic.abandoned_notes() == []
    finally:
        job.cancel()

    def is_reaped():
        with contextlib.suppress(ChildProcessError):  # ours only if an earlier test has made this process a subreaper
            os.waitpid(pid, os.WNOHANG)
        return not os.path.exists(f"/proc/{pid}")

    wait_until(is_reaped, "the end of restic")
    assert restic.locks() == {lock}
    task = daemon._AbandonedLocks()
    wait_until(lambda: task.remove(node) or not restic.abandoned_notes(), "the daemon")
    assert restic.locks() == set()
    take.back_up(node, KEY)
    assert restic.abandoned_notes() == []


@pytest.mark.slow
def test_a_backup_does_not_wait_for_a_lock_that_was_released_as_it_began(node, monkeypatch):
    listed = node.directory.with_name("repository") / "locks" / ("a" * 64)
    listed.symlink_to("released")
    run = Restic.run
    durations_s = []

    def run_once_with_it(restic, words, **options):
        started_at = time.monotonic()
        try:
            return run(restic, words, **options)
        finally:
            durations_s.append(time.monotonic() - started_at)
            listed.unlink(missing_ok=True)

    monkeypatch.setattr(Restic, "run", run_once_with_it)
    node.restic().run_unlocking(["backup", "--tag=marked", str(node.config_file)])
    assert max(durations_s) < 40, "restic 0.14 by itself tries for 90 s"
    assert (len(node.restic().tagged("marked")), node.restic().locks()) == (1, set())
