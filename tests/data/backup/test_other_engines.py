"""A database that manor cannot dump is paused for its backup, or else the backup is reported as unsafe."""

import pytest

from manor.data.backup import methods, paused_copy
from manor.model.backup_status import NodeBackups, VolumeBackupStatus
from manor.verwalter.health.backup_errors import describe_backup_errors
from tests.data.backup.test_node import KEY, make_node

ETCD = "member/snap/db member/wal/0.wal"


@pytest.fixture
def volume(tmp_path, monkeypatch):
    monkeypatch.setattr(paused_copy, "LOG_WRITTEN_WITHIN_S", 0)
    target = make_node(tmp_path).target(KEY)

    def fill(names):
        for name in names.split():
            (target.path / name).parent.mkdir(parents=True, exist_ok=True)
            (target.path / name).write_text("data")
        return target

    return fill


@pytest.mark.parametrize(
    ("names", "method"),
    [
        ("nodes/0/node.lock nodes/0/_state/manifest-1.st", "paused"),
        ("uuid metadata/default.sql store/a", "paused"),
        (ETCD, "paused"),
        ("mnesia/rabbit@a-feature_flags", "paused"),
        ("queues/MANIFEST-000002", "paused"),
        ("metadata/a store/a node.lock wal", "live"),
    ],
)
def test_its_files_are_not_read_live(tmp_path, volume, names, method):
    capture = methods.capture_files(volume(names), tmp_path)
    assert capture.method == method
    assert method == "live" or (capture.source / names.split()[0]).read_text() == "data"


def test_a_live_copy_is_the_last_resort_and_a_problem(tmp_path, volume, monkeypatch):
    target = volume(ETCD)
    monkeypatch.setattr(paused_copy, "FREE_BYTES_MIN", 1 << 60)
    assert methods.capture_files(target, tmp_path).method == "live"  # nothing runs on it

    monkeypatch.setattr(methods, "find_memory_server", lambda _: None)
    monkeypatch.setattr(methods, "containers_using", lambda _: ["its container"])
    method = methods.capture_files(target, tmp_path).method
    assert method == "unsafe"
    assert methods.describe_unsafe(target).startswith("the files of etcd were copied while in use")
    backups = NodeBackups(volumes={KEY: VolumeBackupStatus(since=0, method=method)}, due={KEY: None})
    assert describe_backup_errors(backups, 0).startswith(f"the backup of {KEY} may not restore")
