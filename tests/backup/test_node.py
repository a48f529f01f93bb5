"""Taking, expiring and fetching backups with the real restic, in a directory repository."""

import contextlib
import os
import sqlite3
import subprocess

import msgspec
import pytest

from manor.backup import daemon, methods, restore, take
from manor.backup.config import BackupConfig, Repository
from manor.backup.model import BackupFailed, Capture
from manor.backup.node import Node
from manor.backup.restic import Restic
from manor.config.errors import ManorError
from manor.demo.wait import wait_until
from manor.verwalter.backup_status import read_backup_status
from manor.verwalter.health.backup_errors import LATE_AFTER_MS, describe_backup_errors
from manor.verwalter.volume_files import Volume

pytestmark = pytest.mark.system
KEY = "shop/data"


def configure(node, cluster, key="recovery"):
    repository = Repository(location=str(node.directory.with_name("repository")), key=key)
    config = BackupConfig(repository=repository, cluster=cluster, keep={"last": 1})
    node.config_file.write_bytes(msgspec.json.encode(config))


@pytest.fixture
def node(tmp_path):
    (tmp_path / "sandboxes").mkdir()
    (tmp_path / "master.yaml").write_text("{}\n")
    (tmp_path / "sandboxes/shop.yaml").write_text(f"volumes-dir: {tmp_path}/volumes/shop\n")
    (tmp_path / "volumes/shop/data").mkdir(parents=True)
    files = {name: tmp_path / name for name in ("config_file", "status_file", "schedule_file", "directory")}
    node = Node(master=tmp_path / "master.yaml", **files)
    configure(node, "old")
    node.restic().run(["init"])
    return node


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
    for stream, message in ((partial_dump, "database exited"), (lambda output: None, "empty")):
        monkeypatch.setattr(methods, "capture", lambda *_, stream=stream: Capture("command", stream=stream))
        with pytest.raises(ManorError, match=message):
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
    node.update_status(KEY, last_attempt=2**62)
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
        wait_until("its lock", lambda: any(tmp_path.glob(f"repository/locks/{'?' * 64}")), within_s=120)
        run.kill()
    node.restic().run_unlocking(["prune"])
    assert not os.listdir(tmp_path / "repository/locks")
