"""Atomic file replacement and removal of difficult trees."""

from __future__ import annotations

import os
import stat
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from manor.host.kernel import mounts
from manor.host.kernel.files import exists, remove_tree, write_whole


def test_a_reader_sees_one_whole_version_whoever_writes(tmp_path: Path) -> None:
    file = tmp_path / "file"
    texts = [bytes([65 + number]) * 100_000 for number in range(4)]
    write_whole(file, texts[0])

    def write(text: bytes) -> None:
        for _ in range(50):
            write_whole(file, text, mode=0o640)

    writers = [threading.Thread(target=write, args=(text,)) for text in texts]
    for writer in writers:
        writer.start()
    while any(writer.is_alive() for writer in writers):
        assert file.read_bytes() in texts
    assert os.listdir(tmp_path) == ["file"]
    assert stat.S_IMODE(file.stat().st_mode) == 0o640


def test_a_failed_write_leaves_the_old_file_and_nothing_else(tmp_path: Path) -> None:
    (tmp_path / "directory").mkdir()
    with pytest.raises(IsADirectoryError):
        write_whole(tmp_path / "directory", b"text")
    assert os.listdir(tmp_path) == ["directory"]


def test_a_tree_of_any_depth_is_removed_and_links_are_not_followed(tmp_path: Path) -> None:
    (tmp_path / "kept").mkdir()
    (tmp_path / "kept/file").touch()
    tree = tmp_path / "tree"
    tree.mkdir()
    here = os.open(tree, os.O_RDONLY)
    for _ in range(3000):
        os.mkdir("d", dir_fd=here)
        os.symlink(tmp_path / "kept", "link", dir_fd=here)
        inner = os.open("d", os.O_RDONLY, dir_fd=here)
        os.close(here)
        here = inner
    os.close(here)
    remove_tree(tree)
    assert os.listdir(tmp_path) == ["kept"] and os.listdir(tmp_path / "kept") == ["file"]
    remove_tree(tree)  # missing is fine
    (tmp_path / "link").symlink_to("kept")
    remove_tree(tmp_path / "link")
    assert os.listdir(tmp_path / "kept") == ["file"]


@pytest.mark.system
@pytest.mark.parametrize("step", ["listdir", "unlink"])
def test_a_tree_that_another_thread_removes_meanwhile_is_no_error(tmp_path, monkeypatch, step):
    (tree := tmp_path / "tree").mkdir()
    (tree / "socket").touch()
    original = getattr(os, step)

    def overtaken(*arguments, **options):
        monkeypatch.setattr(os, step, original)
        remove_tree(tree)
        return original(*arguments, **options)

    monkeypatch.setattr(os, step, overtaken)
    remove_tree(tree)
    assert not tree.exists()


def test_directories_of_a_lower_layer_are_removed_too(tmp_path: Path) -> None:
    for name in ("lower/a/b/c", "upper", "work", "view"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "lower/a/b/file").touch()
    view = tmp_path / "view"
    mounts.overlay(view, lower=[tmp_path / "lower"], upper=tmp_path / "upper", work=tmp_path / "work")
    try:
        (view / "a/b/new/x").mkdir(parents=True)
        remove_tree(view / "a")
        assert os.listdir(view) == []
    finally:
        mounts.unmount(view)


def test_a_crash_during_a_durable_write_leaves_no_file(tmp_path):
    script = """
import os, pathlib
from manor.host.kernel.files import write_whole
os.fsync = lambda _: os._exit(9)
write_whole(pathlib.Path("state"), b"new", durable=True)
"""
    assert subprocess.run([sys.executable, "-c", script], cwd=tmp_path).returncode == 9
    assert list(tmp_path.iterdir()) == []


def test_a_file_that_cannot_be_examined_is_not_taken_for_a_missing_one(tmp_path):
    (tmp_path / "file").touch()
    assert [exists(tmp_path / name) for name in ("file", "none", "file/none")] == [True, False, False]
    with pytest.raises(OSError, match="File name too long"):
        exists(tmp_path / ("x" * 300))
