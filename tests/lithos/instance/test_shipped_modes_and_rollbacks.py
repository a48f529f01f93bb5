"""What a service did to a shipped file outlasts the user's edits and rollbacks: its mode, and an adopted edit."""

import os

import pytest

from manor.lithos.instance.shipped_volumes import _User, predict_update
from tests.lithos.instance.test_shipped_deletions import copy_of, listing_of, node  # noqa: F401 (fixtures)
from tests.lithos.instance.test_shipped_files import no_flushes, read, write  # noqa: F401 (a fixture)

# ruff: noqa: F811


def deploy(node, files, **options):
    """Deploy tracked files, and check that the node has predicted the conflicts."""
    predicted = predict_update(node.volume.named, listing_of(files))
    update = node.deploy(files, tracked=files, **options)
    assert update.conflicts == (predicted.conflicts if predicted else [])
    return update


def mode_of(node, path):
    return (node.top / path).stat().st_mode & 0o777


@pytest.mark.parametrize("mode", [0o600, 0o700, 0o664])
@pytest.mark.parametrize("written", [{}, {"upload": b""}])
def test_an_edit_keeps_the_mode_and_owner_that_the_service_has_set(node, mode, written):
    owner = (1234, 4321) if os.getuid() == 0 else (os.getuid(), os.getgid())
    deploy(node, {"file": b"1"})
    write(node.top, written)
    os.chown(node.top / "file", *owner)
    (node.top / "file").chmod(mode)
    for content in (b"2", b"1"):
        deploy(node, {"file": content})
        status = (node.top / "file").stat()
        assert (read(node.top)["file"], mode_of(node, "file"), status.st_uid, status.st_gid) == (content, mode, *owner)
    deploy(node, {"file": b"3"}, private=[(640, "/file")])
    assert mode_of(node, "file") == 0o640
    deploy(node, {"file": b"4"})
    assert mode_of(node, "file") == 0o644


def test_a_file_that_was_opened_for_another_user_stays_so_after_a_deployment_from_a_clone(node):
    deploy(node, {"settings": b"1"}, private=[(666, "/settings")])
    for content in (b"1", b"2"):
        deploy(node, {"settings": content})
        assert mode_of(node, "settings") == 0o666


def test_a_restored_file_stays_private_in_an_update(node, copy_of):
    deploy(node, {"file": b"1"})
    (node.top / "file").chmod(0o600)
    restored = copy_of(node)
    restored.deploy({"file": b"2"})
    assert (read(restored.top), mode_of(restored, "file")) == ({"file": b"2"}, 0o600)


@pytest.mark.parametrize("old", [{}, {"sub/set": b"1"}, {"sub/set": b"2"}], ids=["absent", "older", "previous"])
def test_a_rollback_keeps_an_edit_that_a_release_has_adopted(node, old):
    for files in ({}, {"sub/set": b"1"}, {"sub/set": b"2"}):
        deploy(node, {"code": b"old"} | files)
    write(node.top, {"sub/set": b"service"})
    deploy(node, {"code": b"new", "sub/set": b"service"}, private=[(600, "/sub/set")])
    assert deploy(node, {"code": b"old"} | old).conflicts == ["sub/set"]
    assert deploy(node, {"code": b"old"} | old).conflicts == []
    assert (read(node.top), mode_of(node, "sub/set")) == ({"code": b"old", "sub/set": b"service"}, 0o600)

    # The user's later edits arrive, and can be rolled back.
    for content in (b"service and user", b"service"):
        assert deploy(node, {"code": b"new", "sub/set": content}).conflicts == []
        assert read(node.top)["sub/set"] == content


@pytest.mark.parametrize("starts", [[b"1"], [b"service", b"1"]], ids=["rollback at once", "rollback later"])
def test_an_adopted_edit_is_kept_in_a_moved_or_restored_volume(node, copy_of, starts):
    deploy(node, {"set": b"1"})
    write(node.top, {"set": b"service"})
    deploy(node, {"set": b"service"})
    moved = copy_of(node)
    for content in starts:
        update = deploy(moved, {"set": content})
    assert (update.conflicts, read(moved.top)) == (["set"], {"set": b"service"})


def test_a_copy_into_the_container_brings_back_a_version_from_before_an_adopted_edit(node):
    deploy(node, {"set": b"1"})
    write(node.top, {"set": b"service"})
    deploy(node, {"set": b"service"})
    write(node.top, {"set": b"1"})
    for content in (b"1", b"2", b"1"):
        assert (deploy(node, {"set": content}).conflicts, read(node.top)) == ([], {"set": content})


def test_an_edit_that_a_job_has_received_and_rewritten_is_not_missed(node, tmp_path):
    old, new = (dict.fromkeys(("by-job", "by-service", "app.db"), content) for content in (b"old", b"new"))
    node.deploy(old)
    node.image.rename(running := tmp_path / "running")
    node.deploy(new)
    write(node.top, {"by-job": b"rewritten", "app.db": b"migrated"})
    node.volume.keep_if_written(record := node.volume.read())
    node.volume.update(record, _User(files="", image=str(running), source="/.manor/mounts/0"), is_undo=True)
    write(node.top, {"by-service": b"late"})
    update = node.deploy(new)
    assert (update.conflicts, update.databases, update.missed) == (["by-job", "by-service"], ["app.db"], ["by-service"])
