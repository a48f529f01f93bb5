"""A conversion that is killed at any step leaves at most one usable copy, and ends with the last write."""

import itertools
import os
import subprocess
from functools import partial

import pytest

from manor.config.errors import ManorError
from manor.data.storage import conversion
from manor.data.storage.conversion import Conversion, require_live, unhide
from manor.host.ceph.programs import StorageError
from manor.host.volumes.disk import volume as disk
from manor.host.volumes.disk.volume import Volume

pytestmark = pytest.mark.system

KILLED = 9


@pytest.fixture(autouse=True)
def without_flushes(monkeypatch):
    monkeypatch.setattr(conversion, "sync_file_system", lambda path: None)
    monkeypatch.setattr(disk, "sync_file_system", lambda path: None)


def new_conversion(directory):
    local = directory / "volumes/shop/data"
    local.mkdir(parents=True)
    (local / "rows").write_text("old")
    (directory / "image").mkdir()
    return Conversion("node1", Volume(local), directory / "image", "shop/data")


def overwrite(file, text):
    """Like a write through mmap, which changes neither size nor time."""
    before = file.stat()
    file.write_text(text)
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))


def is_killed(work, at_step):
    if pid := os.fork():
        status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        assert status in (0, KILLED)
        return status == KILLED
    steps = itertools.count()

    def mortal(function):
        return lambda *words, **options: os._exit(KILLED) if next(steps) == at_step else function(*words, **options)

    try:
        for name in ("sync_directory", "rename_durably", "remove_label"):
            setattr(disk, name, mortal(getattr(disk, name)))
        for name in ("sync_file_system", "write_whole", "rename_durably"):
            setattr(conversion, name, mortal(getattr(conversion, name)))
        work()
        os._exit(0)
    finally:
        os._exit(1)


@pytest.mark.parametrize("step", range(8))
@pytest.mark.parametrize("is_given_up", [False, True])
def test_into_an_image(tmp_path, step, is_given_up):
    converting = new_conversion(tmp_path)
    rows = converting.local.path / "rows"
    converting.copy_in()
    with pytest.raises(StorageError, match="never filled"):
        require_live(converting.root)
    overwrite(rows, last := "new")
    assert is_killed(lambda: converting.switch_in(has_existed=True), step)
    if is_given_up:  # the next leader lets the users run on the disk, if they still can
        unhide(converting.local)
        converting.copy_in()
        if rows.exists():
            overwrite(rows, last := "end")
    converting.switch_in(has_existed=True)
    require_live(converting.root)
    assert (converting.root / "shop/data/rows").read_text() == last
    assert not converting.local.path.exists()
    assert [file.read_text() for file in tmp_path.glob("volumes/shop/.replaced/*/rows")] == [last]


@pytest.mark.parametrize("step", range(5))
def test_out_of_an_image(tmp_path, step):
    converting = new_conversion(tmp_path)
    converting.switch_in(has_existed=True)
    converting.copy_out()
    overwrite(converting.root / "shop/data/rows", "new")
    assert is_killed(converting.switch_out, step)
    assert converting.is_retired_here or not converting.local.path.exists()
    converting.switch_out()
    assert (converting.local.path / "rows").read_text() == "new"
    overwrite(converting.local.path / "rows", "end")
    converting.switch_out()
    assert (converting.local.path / "rows").read_text() == "end"
    with pytest.raises(StorageError, match="has moved to the disk of node1"):
        require_live(converting.root)


@pytest.mark.parametrize("step", range(4))
def test_what_a_load_has_replaced_leaves_the_image_too(tmp_path, step):
    converting = new_conversion(tmp_path)
    converting.switch_in(has_existed=True)
    in_image = Volume(converting.root / "shop/data")
    (in_image.path / "rows").write_text("before the load")
    with in_image.staging("load") as data:
        (data / "rows").write_text("loaded")
    kept = in_image.activate("load")
    assert is_killed(converting.copy_out, step)
    converting.switch_out()
    assert (converting.local.path / "rows").read_text() == "loaded"
    assert (converting.local.path.parent / ".replaced" / kept.name / "rows").read_text() == "before the load"


def test_only_the_loss_of_the_node_that_retired_an_image_revives_it(tmp_path):
    converting = new_conversion(tmp_path)
    converting.switch_in(has_existed=True)
    converting.switch_out()
    for lost_on in ("", "node2", "node1"):
        with pytest.raises(StorageError, match="manor node forget node1"):
            require_live(converting.root)
        converting.revive(lost_on)
    require_live(converting.root)


def test_a_volume_that_is_missing_does_not_become_an_empty_image(tmp_path):
    converting = new_conversion(tmp_path)
    converting.local.path.rename(tmp_path / "elsewhere")
    with pytest.raises(StorageError, match="never filled"):
        converting.switch_in(has_existed=True)


def test_an_upload_is_noticed_while_it_runs(tmp_path):
    volume = new_conversion(tmp_path).local
    assert not volume.is_staging()
    with volume.staging("upload"):
        assert volume.is_staging()
    assert not volume.is_staging()


@pytest.mark.parametrize("gzip", [False, True])
@pytest.mark.parametrize("length", [100_000, 4 << 20, 5_000_000])
def test_an_upload_that_ends_early_leaves_nothing(tmp_path, monkeypatch, gzip, length):
    """The lengths are around tar's record size."""
    volume = new_conversion(tmp_path).local
    (tmp_path / "rows").write_bytes(content := os.urandom(5 << 20))
    subprocess.run(["tar", "-czf" if gzip else "-cf", "archive", "rows"], cwd=tmp_path, check=True)
    staged = volume.hidden(".incoming") / "data/rows"
    with open(tmp_path / "archive", "r+b", buffering=0) as archive:
        monkeypatch.setattr(disk, "unpack", partial(disk.unpack, source=archive))
        volume.extract("whole", gzip=gzip)
        assert staged.read_bytes() == content
        archive.truncate(length)
        archive.seek(0)
        with pytest.raises(ManorError):
            volume.extract("cut", gzip=gzip)
    assert not staged.exists()
