"""A restored file takes no more disk than the one that was backed up, and never needs its whole length."""

import os
import subprocess

import pytest
from msgspec.structs import replace

from manor.data.backup import restore, sparse_files, take
from manor.host.volumes.disk.volume import Volume
from tests.data.backup.test_node import KEY, node

__all__ = ["node"]  # a fixture
pytestmark = pytest.mark.system
MIB = 1 << 20


def write_sparse(path, length):
    with path.open("wb") as file:
        file.truncate(length)
        file.seek(length // 2 + 1)
        file.write(b"middle")


def describe(directory):
    described = {}
    for path in directory.rglob("*"):
        status = path.lstat()
        attributes = {name: os.getxattr(path, name) for name in os.listxattr(path)}
        content = path.read_bytes() if path.is_file() else None
        facts = (status.st_mode, status.st_uid, status.st_gid, status.st_nlink, round(status.st_mtime, 3))
        described[str(path.relative_to(directory))] = (*facts, attributes, hash(content))
    return described


def test_a_file_that_is_longer_than_the_disk_is_restored_with_its_metadata(node, tmp_path, monkeypatch, request):
    monkeypatch.setattr(sparse_files, "LARGE_BYTES", 4 * MIB)
    volume = node.target(KEY).path
    (volume / "disks").mkdir()
    large = volume / "disks/é [1]*.img"
    write_sparse(large, 40 * MIB)
    os.chown(large, 999, 998)
    large.chmod(0o4750)
    os.setxattr(large, "user.note", b"kept")
    os.link(large, volume / "link")
    write_sparse(volume / "small", 2 * MIB)
    write_sparse(volume / 'odd"name', 4 * MIB)
    snapshot = take.back_up(node, KEY)

    disk = tmp_path / "disk"
    disk.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=12m", "tmpfs", disk], check=True)
    request.addfinalizer(lambda: subprocess.run(["umount", disk], check=True))
    try:
        os.setxattr(disk, "user.note", b"")
    except OSError:  # tmpfs has them since Linux 6.6
        os.removexattr(large, "user.note")
        snapshot = take.back_up(node, KEY)
    assert 6 * MIB < restore.measure(node, snapshot, "").needed < 8 * MIB
    restored = restore.fetch(node, snapshot, disk / "scratch").data
    assert describe(restored) == describe(volume)
    assert Volume(restored).size() < MIB


def test_a_backup_without_a_recorded_size_gets_its_holes_back(node, tmp_path):
    volume = node.target(KEY).path
    write_sparse(volume / "file", 8 * MIB)
    snapshot = replace(take.back_up(node, KEY), size=None)
    restored = restore.fetch(node, snapshot, tmp_path / "scratch").data
    assert describe(restored) == describe(volume)
    assert Volume(restored).size() < MIB
