"""Which volumes are copied, and how. The copies of running databases are tested on a real node."""

import contextlib
import os
import time
from types import SimpleNamespace

import pytest

from manor.config.errors import ManorError
from manor.data.backup import paused_copy
from manor.data.backup.continuous import wal_files
from manor.data.backup.model import Target
from manor.data.rehearsal import volumes
from manor.model.schedule_parts import Schedule
from manor.model.volumes.pin import VolumeLock, VolumePin
from tests.waiting import wait_until

SEGMENT_BYTES = 4096


def node_with(tmp_path, **pins):
    schedule = SimpleNamespace(pins={f"shop/{name}": pin for name, pin in pins.items()})
    (tmp_path / "master.yaml").write_text(f"runtime-dir: {tmp_path}/run")

    def target(key):
        name = key.partition("/")[2]
        return Target("shop", name, tmp_path / name, Schedule(), tmp_path / "master.yaml")

    return SimpleNamespace(name="a", schedule=lambda: schedule, target=target)


def pin(host, **fields):
    return VolumePin(host=host, ts=1, confirmed=True, exists=True, **fields)


def test_tables_count_twice_and_a_stale_copy_is_not_used(tmp_path):
    for name in ("assets", "moved", "rows"):
        (tmp_path / name).mkdir()
    (tmp_path / "rows/app.db").write_bytes(b"SQLite format 3\0".ljust(8192, b"\0"))
    node = node_with(tmp_path, assets=pin("a"), moved=pin("b"), rows=pin("a"))
    sources, uncopied = volumes.find_sources(node, "shop", ["assets", "moved", "new", "rows"])
    assert [(source.target.name, source.needed_bytes - source.size) for source in sources] == [
        ("assets", 0),
        ("rows", 8192),
    ]
    assert uncopied == {"moved": "it is on b"}


@pytest.mark.parametrize(
    ("state", "refusal"),
    [
        ({"lock": VolumeLock(id="1", reason="move", until_ts=1)}, "is being moved, saved or restored"),
        ({}, "is missing"),
    ],
)
def test_a_volume_that_is_changing_or_missing_is_refused(tmp_path, state, refusal):
    with pytest.raises(ManorError, match=f"`data` {refusal}"):
        volumes.find_sources(node_with(tmp_path, data=pin("a", **state)), "shop", ["data"])


def write_segment(volume, number, header_of):
    (volume / "pg_wal").mkdir(parents=True, exist_ok=True)
    header = wal_files.PAGE_HEADER.pack(0, header_of * SEGMENT_BYTES)
    (volume / f"pg_wal/{number:024X}").write_bytes(header.ljust(SEGMENT_BYTES, b"\0"))


def test_only_the_segments_since_the_checkpoint_are_needed(tmp_path):
    for number, header_of in {4: 4, 5: 5, 6: 6, 7: 2, 8: 0}.items():
        write_segment(tmp_path, number, header_of)
    assert volumes.find_segments_since(tmp_path, ".", 5 * SEGMENT_BYTES) == [f"pg_wal/{n:024X}" for n in (5, 6)]


@pytest.mark.system
@pytest.mark.parametrize("checkpoints", [1, paused_copy.PASSES])
def test_postgres_is_copied_again_after_a_checkpoint(tmp_path, monkeypatch, checkpoints):
    target = node_with(tmp_path).target("shop/data")
    write_segment(target.path, 1, 1)
    for name in ("global", "base"):
        (target.path / name).mkdir()
    (target.path / "global/pg_control").write_bytes(b"0")
    (target.path / "base/table").write_bytes(b"0")
    find_segments, numbers = volumes.find_segments_since, iter(range(1, checkpoints + 1))

    def find_after_checkpoint(*arguments):
        if number := next(numbers, None):
            for name in ("global/pg_control", "base/table"):
                (target.path / name).write_bytes(b"%d" % number)
        return find_segments(*arguments)

    monkeypatch.setattr(volumes, "find_segments_since", find_after_checkpoint)
    if checkpoints == paused_copy.PASSES:
        with pytest.raises(paused_copy.CannotCopy, match="a checkpoint during each attempt"):
            volumes._copy_postgres(target, ".", tmp_path, tmp_path / "copy")
    else:
        volumes._copy_postgres(target, ".", tmp_path, tmp_path / "copy")
        assert (tmp_path / "copy/base/table").read_bytes() == b"1"
        assert [file.name for file in (tmp_path / "copy/pg_wal").iterdir()] == [f"{1:024X}"]


@pytest.mark.system
def test_plain_files_keep_their_owners_and_links(tmp_path):
    (tmp_path / "data").mkdir(mode=0o750)
    (tmp_path / "data/upload").write_text("photo")
    (tmp_path / "data/link").symlink_to(tmp_path)
    for name in ("data", "data/upload"):
        os.chown(tmp_path / name, 100_033, 100_033)
    [source], _ = volumes.find_sources(node_with(tmp_path, data=pin("a")), "shop", ["data"])
    volumes.copy_volume(source, tmp_path, copy := tmp_path / "copy")
    assert ((copy / "upload").read_text(), (copy / "link").readlink()) == ("photo", tmp_path)
    assert (copy.stat().st_mode & 0o777, copy.stat().st_uid, (copy / "upload").stat().st_gid) == (
        0o750,
        100_033,
        100_033,
    )

    (tmp_path / "blocked/upload").mkdir(parents=True)
    with pytest.raises(ManorError, match=r"cannot copy the volume `data`: .*cannot overwrite directory"):
        volumes.copy_volume(source, tmp_path, tmp_path / "blocked")


@pytest.mark.system
@pytest.mark.parametrize("is_postgres", [True, False])
def test_the_copy_has_an_upload_that_arrives_while_a_database_is_copied(tmp_path, monkeypatch, is_postgres):
    for name in ("assets", "rows", "work"):
        (tmp_path / name).mkdir()
    (tmp_path / "assets/old").touch()
    (tmp_path / "rows/app.db").write_bytes(b"SQLite format 3\0".ljust(8192, b"\0"))
    copy = tmp_path / "work/volumes/assets"

    def upload(*_):
        wait_until((copy / "old").exists, "the first pass over the uploads")
        (tmp_path / "assets/new").touch()

    monkeypatch.setattr(volumes, "_find_postgres", lambda source: "." if is_postgres and source.has_database else None)
    for name in ("_copy_postgres", "_copy_with_sqlite"):
        monkeypatch.setattr(volumes, name, upload)
    sources, _ = volumes.find_sources(node_with(tmp_path), "shop", ["assets", "rows"])
    volumes.copy_volumes(sources, tmp_path / "work")
    assert sorted(file.name for file in copy.iterdir()) == ["new", "old"]


def test_nothing_is_frozen_once_the_pause_is_over(monkeypatch):
    frozen = []

    def freeze_slowly(group, **_):
        frozen.append(group)
        clock.now += 1

    clock = SimpleNamespace(now=0, monotonic=lambda: clock.now)
    monkeypatch.setattr(paused_copy, "time", clock)
    monkeypatch.setattr(paused_copy, "undoing", lambda *_: contextlib.nullcontext())
    monkeypatch.setattr(paused_copy, "cgroups", SimpleNamespace(layout=lambda: None, freeze=freeze_slowly))
    with paused_copy._paused(["/first", "/second"], 0.8):
        assert frozen == ["/first"]


@pytest.mark.system
def test_a_pass_that_outlasts_the_pause_does_not_count(tmp_path, monkeypatch):
    target, limits = node_with(tmp_path).target("shop/data"), []
    target.path.mkdir()

    @contextlib.contextmanager
    def slow_pause(_groups, within_s):
        limits.append(within_s)
        time.sleep(within_s)
        yield

    monkeypatch.setattr(paused_copy, "cgroups_using", lambda _: ["/db"])
    monkeypatch.setattr(paused_copy, "_paused", slow_pause)
    monkeypatch.setattr(paused_copy, "FREE_BYTES_MIN", 0)
    with pytest.raises(paused_copy.CannotCopy, match="changes too much"):
        paused_copy.copy_paused(target, tmp_path, tmp_path / "copy", None, strict_pause_s=0.01)
    assert limits == [0.01] * paused_copy.PASSES


@pytest.mark.system
@pytest.mark.parametrize("name", ["app.db", "a[1]\\*.db"])
def test_a_sqlite_file_stays_as_it_was_in_the_pause(tmp_path, monkeypatch, name):
    node, copy_paused = node_with(tmp_path, data=pin("a")), paused_copy.copy_paused
    content = b"SQLite format 3\0".ljust(8192, b"\0")
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / name).write_bytes(content)

    def copy_and_go_on(*arguments, **options):
        copy_paused(*arguments, **options)
        for later in (name, f"{name}-wal", "upload"):
            (tmp_path / "data" / later).write_bytes(b"later")

    monkeypatch.setattr(paused_copy, "copy_paused", copy_and_go_on)
    monkeypatch.setattr(paused_copy, "FREE_BYTES_MIN", 0)
    [source], _ = volumes.find_sources(node, "shop", ["data"])
    volumes.copy_volume(source, tmp_path, tmp_path / "copy")
    copied = {file.name: file.read_bytes() for file in (tmp_path / "copy").iterdir()}
    assert copied == {name: content, "upload": b"later"}
