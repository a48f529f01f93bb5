"""Who deletes a file in a written directory: the service or a commit, but not a checkout that lacks it."""

import itertools
import os
import tempfile
from pathlib import Path

import pytest

from manor.host.kernel.files import closing_fd, remove_tree
from manor.host.lithos_files.shipped_updates import LEFT_BYTES_MAX
from manor.host.lithos_files.tracked_files import format_tracked
from manor.host.volumes.disk.volume import Volume, unpack
from manor.image_delivery.attributes import ATTRIBUTES_FILE
from manor.lithos.instance import shipped_volumes
from manor.lithos.instance.shipped_files import list_tree
from manor.lithos.instance.shipped_volumes import _check, _User, predict_update
from tests.lithos.instance.test_shipped_files import Site, no_flushes, read, write  # noqa: F401 (a fixture)


class Node(Site):
    """A node's copy of a Compose project's directory."""

    def deploy(self, files, tracked=(), private=()):
        self.build({f".manor/mounts/0/{path}": content for path, content in files.items()})
        lines = (f"{mode} {os.getuid()}:{os.getgid()} .manor/mounts/0{path}\n" for mode, path in private)
        (self.image / ATTRIBUTES_FILE).write_text("".join(lines))
        if tracked:
            (self.image / ".manor/mounts/0.tracked").write_text(format_tracked(tracked))
        record = self.volume.read()
        self.volume.keep_if_written(record)
        return self.volume.update(record, _User(files="", image=str(self.image), source="/.manor/mounts/0"))


def listing_of(files):
    with tempfile.TemporaryDirectory() as directory, closing_fd(os.open(directory, os.O_PATH)) as top:
        write(Path(directory), files)
        return list_tree(top)


@pytest.fixture
def node(tmp_path):
    return Node(tmp_path / "first")


@pytest.fixture(params=["rsync", "tar"])
def copy_of(request, tmp_path):
    def copy(node):
        other = Node(tmp_path / "second")
        other.volume.named.mkdir()
        if request.param == "rsync":
            Volume(node.top).copy_to(other.top, final=True)
            return other
        with open(tmp_path / "archive", "w+b", buffering=0) as archive:
            Volume(node.top).archive(archive)
            archive.seek(0)
            unpack(other.top, gzip=True, source=archive)
        return other

    return copy


@pytest.mark.parametrize("tracked", [False, True])
def test_a_node_predicts_exactly_what_an_update_skips(node, tracked):
    """Each file has another combination of what was shipped, what the service has left, and what comes now."""
    cases = itertools.product([None, b"old"], [None, b"old", b"new", b"edited"], [None, b"old", b"new"], ["", ".db"])
    versions = {f"{number}{suffix}": contents for number, (*contents, suffix) in enumerate(cases)}
    before, present, wanted = ({path: one[at] for path, one in versions.items() if one[at]} for at in range(3))
    listing = listing_of(wanted)
    assert predict_update(node.volume.named, listing) is None
    node.deploy(before, before if tracked else ())
    assert predict_update(node.volume.named, listing) is None
    for path in before.keys() - present.keys():
        (node.top / path).unlink()
    write(node.top, present)
    predicted = predict_update(node.volume.named, listing)
    assert read(node.top) == present
    update = node.deploy(wanted)
    assert (predicted.conflicts, predicted.databases) == (update.conflicts, update.databases)
    assert len([path for path in update.conflicts if not path.endswith(".db")]) == 6 + 2 * tracked
    assert predicted.left == [path for path in update.left if not path.endswith(".db")]
    assert len(predicted.left) == (0 if tracked else 3)
    assert predict_update(node.volume.named, listing).left == []


SHAPES = {
    "nothing": {},
    "file": {"": b"one"},
    "other file": {"": b"two"},
    "program": {"": b"#!one"},
    "link": {"": "here"},
    "other link": {"": "there"},
    "directory": {"/keep": b"one", "/deep/keep": b"one"},
    "directory with uploads": {"/keep": b"one", "/deep/keep": b"one", "/deep/upload": b"two"},
    "emptier directory": {"/keep": b"one"},
}


@pytest.mark.parametrize("tracked", [False, True])
def test_a_node_predicts_what_a_change_of_kind_skips(node, tracked, monkeypatch):
    monkeypatch.setattr(shipped_volumes, "PATHS_MAX", 10_000)
    cases = {f"{'-'.join(shapes)}/it": shapes for shapes in itertools.product(SHAPES, repeat=3)}
    before, present, wanted = (
        {place + path: content for place, shapes in cases.items() for path, content in SHAPES[shapes[at]].items()}
        | {f"{place}s sibling": b"" for place in cases}
        for at in range(3)
    )
    node.deploy(before, before if tracked else ())
    for place, (shipped, written, _) in cases.items():
        if shipped != written:
            for path in SHAPES[shipped].keys() - SHAPES[written].keys():
                (node.top / (place + path)).unlink()
            if not ("directory" in shipped and "directory" in written):
                remove_tree(node.top / place)
    write(node.top, {path: content for path, content in present.items() if before.get(path) != content})
    predicted = predict_update(node.volume.named, listing_of(wanted))
    assert read(node.top) == {path: content for path, content in present.items() if isinstance(content, bytes)}
    update = node.deploy(wanted)
    assert (predicted.conflicts, predicted.blocked, predicted.left) == (update.conflicts, update.blocked, update.left)
    assert "directory-directory with uploads-link/it" in predicted.blocked
    assert "link-other link-file/it" in set(predicted.conflicts) - set(predicted.blocked)
    assert ("directory-directory-link/it" in predicted.blocked) is not tracked


@pytest.mark.parametrize(("count", "listed"), [(50, 50), (200, LEFT_BYTES_MAX // 102)])
def test_a_prediction_lists_as_many_lacking_files_as_a_message_holds(node, count, listed):
    node.deploy({f"{number:0100}": b"picture" for number in range(count)})
    write(node.top, {"new": b"new"})
    predicted = predict_update(node.volume.named, {})
    assert (len(predicted.left), predicted.left_count) == (listed, count)


def test_a_copy_predicts_no_conflict_for_what_only_the_service_has_changed(node, copy_of):
    files = dict.fromkeys(("deleted", "edited", "both"), b"shipped")
    node.deploy(files, files)
    (node.top / "deleted").unlink()
    write(node.top, {"edited": b"by the service", "both": b"by the service"})
    files["both"] = b"by the user"
    listing = listing_of(files)
    assert predict_update(copy_of(node).volume.named, listing).conflicts == ["both"]


def test_private_modes_follow_the_checkout_and_stay_on_a_file_that_it_lacks(node):
    def modes():
        return [(node.top / path).stat().st_mode & 0o777 for path in (".", "key", "settings", "index")]

    files = {"key": b"secret", "settings": b"shipped", "index": b"public"}
    node.deploy(files, private=[(750, ""), (600, "/key")])
    assert modes() == [0o750, 0o600, 0o644, 0o644]
    write(node.top, {"settings": b"edited"})
    node.deploy(files | {"key": b"renewed"}, private=[(600, "/key"), (640, "/settings")])
    assert modes() == [0o755, 0o600, 0o640, 0o644]
    node.deploy({"settings": b"shipped", "index": b"public"})
    assert modes() == [0o755, 0o600, 0o644, 0o644]


@pytest.mark.parametrize("tracked", [[], [".htaccess"]], ids=["no git", "git"])
def test_a_clean_checkout_deletes_no_uploads(node, tracked):
    clean = {".htaccess": b"deny"}
    used = clean | {f"2026/{number}.jpg": b"picture" for number in range(50)}
    node.deploy(used, tracked)
    write(node.top, {"new.jpg": b"new"})
    (notice,) = node.deploy(clean, tracked).describe_skipped()
    assert "are kept: `2026/0.jpg`, `2026/1.jpg`, `2026/10.jpg` and 47 more" in notice
    assert node.deploy(clean, tracked).left == []
    assert read(node.top) == used | {"new.jpg": b"new"}

    (node.top / "2026/0.jpg").unlink()
    used["2026/1.jpg"] = b"edited"
    node.deploy(used, tracked)
    del used["2026/0.jpg"]
    assert read(node.top) == used | {"new.jpg": b"new"}


def test_a_commit_deletes_a_file_and_a_rollback_brings_it_back(node):
    old = {"index": b"1", "plugin/code": b"1"}
    node.deploy(old, tracked=old)
    write(node.top, {"cache": b""})
    node.deploy({"index": b"1"}, tracked=["index"])
    assert sorted(os.listdir(node.top)) == ["cache", "index"]
    node.deploy(old, tracked=old)
    assert read(node.top) == old | {"cache": b""}


def test_what_the_service_deleted_stays_deleted_in_a_copy_which_still_gets_new_files(node, copy_of):
    deleted = ["install", "setup/run", "recreated/old", "many/0"]
    staying = dict.fromkeys(["index", *(f"many/{number}" for number in range(1, 760))], b"1")
    node.deploy(staying | dict.fromkeys(deleted, b"1"))
    for path in deleted:
        (node.top / path).unlink()
    (node.top / "setup").rmdir()
    (node.top / "recreated").rmdir()
    (node.top / "recreated").mkdir()
    other = copy_of(node)
    staying |= {"new": b"2", "added/page": b"2"}
    for holder in (node, other):
        update = holder.deploy(staying | dict.fromkeys(deleted, b"2"))
        assert (read(holder.top), update.conflicts) == (staying, sorted(deleted))
        assert not (holder.top / "setup").exists()


def test_a_backup_of_an_earlier_release_gets_the_present_code_but_keeps_what_the_service_wrote(node, copy_of):
    names = ["index", "settings", "copied"]
    node.deploy(dict.fromkeys(names, b"1"), tracked=names)
    (node.top / "settings").write_bytes(b"own")
    (node.top / "copied").rename(node.top / "new")
    restored = copy_of(node)
    update = restored.deploy(dict.fromkeys(["index", "settings", "new"], b"2"), tracked=names)
    assert read(restored.top) == {"index": b"2", "settings": b"own", "new": b"1"}
    assert update.conflicts == ["new", "settings"]


def test_a_volume_of_an_older_lithos_is_marked_without_a_restart(node, copy_of):
    release = {"index": b"", "install": b""}
    node.deploy(release)
    os.removexattr(node.top, "user.manor.shipped")
    (node.top / "install").unlink()
    _check(node.volume)
    other = copy_of(node)
    other.deploy(release)
    assert os.listdir(other.top) == ["index"]


def test_loaded_content_gets_the_files_of_the_release(node):
    write(node.volume.named, {"sub/upload": b""})
    node.deploy({"sub/index": b""})
    assert read(node.top).keys() == {"sub/index", "sub/upload"}


@pytest.mark.parametrize("loads", [1, 2])
def test_content_without_marks_inherits_the_history_of_what_it_replaces(node, copy_of, loads):
    deleted = ["install", "lib/install", "setup/run"]
    names = [*deleted, "logo", "conf", "lib/code", "returned"]
    node.deploy(dict.fromkeys(names, b"1"), tracked=names)
    for path in (*deleted, "returned"):
        (node.top / path).unlink()
    (node.top / "setup").rmdir()
    _check(node.volume)
    volume = Volume(node.top)
    for _ in range(loads):
        with volume.staging("load") as staged:
            write(staged, {"logo": b"1", "conf": b"edited", "returned": b"1", "upload": b"own"})
        volume.swap_in(volume.set_aside(staged))
        _check(node.volume)
    expected = {"logo": b"2", "conf": b"edited", "returned": b"2", "upload": b"own", "lib/code": b"2"}
    update = node.deploy(dict.fromkeys(names, b"2"), tracked=names)
    assert read(node.top) == expected
    assert update.conflicts == ["conf", *deleted]

    moved = copy_of(node)
    moved.deploy(dict.fromkeys(names, b"2"), tracked=names)
    assert read(moved.top) == expected
