"""Build caches on a small disk."""

import errno
import os
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from manor.config.dialect import LITHOS
from manor.config.errors import ManorError
from manor.config.loader import load_file
from manor.deploy.node_builds import disk
from manor.deploy.node_builds.config import BuildConfig

MIB, GIB = 1 << 20, 1 << 30


@pytest.fixture
def caches(tmp_path, monkeypatch):
    """Four caches of 1 MiB on a disk of 8 MiB. `a` is the oldest, and in use. Yields a function that lists them."""

    def names():
        return "".join(sorted(path.stem for path in tmp_path.iterdir()))

    for time, name in enumerate("abcd"):
        (tmp_path / f"{name}.img").write_bytes(b"x" * MIB)
        os.utime(tmp_path / f"{name}.img", (time, time))
    monkeypatch.setattr(disk, "CACHES", tmp_path)
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(total=8 * MIB, free=(4 - len(names())) * MIB))
    with open(disk.try_lock(tmp_path / "a.img")):
        yield names


@pytest.mark.parametrize(
    ("text", "total", "expected"),
    [("{}", 15, (7, 3)), ("{}", 500, (20, 20)), ("{disk: 30Gi, cache-size: 0}", 15, (30, 0))],
)
def test_only_the_default_sizes_follow_the_filesystem(tmp_path, text, total, expected):
    (tmp_path / "builds.yaml").write_text(text)
    config = load_file(tmp_path / "builds.yaml", BuildConfig, LITHOS).value
    assert (config.project_bytes(total * GIB) / GIB, config.idle_bytes(total * GIB) / GIB) == expected


def test_a_tiny_disk_setting_is_refused(tmp_path):
    (tmp_path / "builds.yaml").write_text("disk: 1Mi")
    with pytest.raises(ManorError, match=r"builds\.yaml:1:"):
        load_file(tmp_path / "builds.yaml", BuildConfig, LITHOS)


def test_idle_caches_keep_a_fifth_of_the_disk(caches):
    disk.evict_caches(BuildConfig())
    assert caches() == "ad"


def test_a_full_disk_loses_only_as_many_idle_caches_as_necessary(caches):
    assert disk.make_space(MIB)
    assert caches() == "acd"
    assert not disk.make_space(4 * MIB)
    assert caches() == "a"


def test_a_missing_loop_device_is_explained_and_keeps_the_cache(caches, tmp_path, monkeypatch):
    monkeypatch.setattr(disk, "attached_loop_device", Mock(side_effect=OSError(errno.ENODEV, "No such device")))
    with open(tmp_path / "b.img", "r+b") as file:
        with pytest.raises(ManorError, match="modprobe loop"):
            disk.mount_cache(file.fileno(), MIB, tmp_path / "disk", 0)
        assert file.read() == b"x" * MIB
