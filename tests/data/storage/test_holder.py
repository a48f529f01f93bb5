"""A holder's decisions, with a directory in place of a mapped image."""

import contextlib
import threading
from types import SimpleNamespace
from unittest import mock

import pytest

from manor.config.errors import ManorError
from manor.data.storage import holder
from manor.data.storage.attachment import Attachment
from manor.host.ceph.programs import StorageError
from manor.host.volumes.disk.sealed_copy import SealedCopy
from manor.host.volumes.disk.volume import Volume
from manor.model.volumes.damage import Damage
from manor.model.volumes.replication import Assignment, Replication, Stage
from tests.waiting import NODE_ERRORS, wait_until

pytestmark = pytest.mark.system

IMAGE = "shop+data+00000000"


@pytest.fixture
def image(tmp_path, monkeypatch):
    for directory in ("image", "volumes/shop"):
        (tmp_path / directory).mkdir(parents=True)
    facts = {"is_mounted": True, "is_published": False, "is_staging": True, "size": 1, "used_percent": 0}
    attachment = mock.Mock(Attachment, root=tmp_path / "image", loss="", **facts)
    monkeypatch.setattr(holder, "Attachment", lambda *_: attachment)
    monkeypatch.setattr(holder, "_RETRY_S", 0)
    return attachment


@contextlib.contextmanager
def holding(image, stage, mappings=("/dev/rbd0",), swap="", images=(), until="is_done"):
    pool = mock.Mock(config=SimpleNamespace(node="a"), mapped=dict, images=lambda: images)
    pool.map.side_effect = mappings
    node = holder.Holder(pool, IMAGE, lambda key: Volume(image.root.parent / "volumes" / key))
    node.assignment = Assignment(
        replication=Replication(image=IMAGE, size=1, stage=stage), generation=1, has_existed=False, swap=swap
    )
    thread = threading.Thread(target=node.run, daemon=True)
    thread.start()
    try:
        wait_until(lambda: bool(getattr(node.report(), until)), "the stage", within_s=60, tolerate=NODE_ERRORS)
        yield node
    finally:
        node.assignment = None
        thread.join(60)


def test_an_outdated_schedule_does_not_take_sync_away(image):
    for stage in (Stage.SWITCHING_IN, Stage.INITIALIZING, Stage.LIVE, Stage.SWITCHING_IN, Stage.INITIALIZING):
        with holding(image, stage):
            pass
    assert [call.kwargs["sync"] for call in image.publish.mock_calls] == [False, True, True]


def test_a_failed_mapping_is_tried_again(image):
    (image.root / "complete").touch()
    with holding(image, Stage.LIVE, mappings=[StorageError("map failed"), "/dev/rbd0"]) as node:
        assert (node.report().is_mapped, node.report().error) == (True, "")
        assert not node.report().damage


@pytest.mark.parametrize(
    ("mappings", "images", "damage"),
    [
        (StorageError("map failed: (30) Read-only file system"), [IMAGE], 0),
        (StorageError("map failed"), [], Damage.IMAGE_MISSING),
        (["/dev/rbd0"], [IMAGE], Damage.INCOMPLETE),
    ],
)
def test_only_what_it_observes_in_the_image_is_damage(image, mappings, images, damage):
    with holding(image, Stage.LIVE, mappings, images=images, until="error") as node:
        assert node.report().damage == damage


@pytest.fixture
def volume(image, monkeypatch):
    (image.root / "complete").touch()
    (path := image.root / "shop/data").mkdir(parents=True)
    (path / "rows").write_text("old")
    monkeypatch.setattr(holder, "attached_path", lambda key: path)
    monkeypatch.setattr("manor.host.volumes.disk.volume.sync_file_system", lambda path: None)
    return Volume(path)


def seal(volume, operation):
    with volume.staging("transfer") as data:
        (data / "rows").write_text(operation)
    return SealedCopy(volume, operation).seal("transfer")


@pytest.mark.parametrize("was_exchanged", [False, True])
def test_it_finishes_the_swap_of_a_node_that_has_died(image, volume, was_exchanged):
    inode = seal(volume, "restore")
    if was_exchanged:
        SealedCopy(volume, "restore")._exchange(inode)
    for _ in range(2):
        with holding(image, Stage.LIVE, swap="restore") as node:
            wait_until(lambda: node.report().swapped == "restore", "the swap", within_s=60, tolerate=NODE_ERRORS)
        assert (volume.path / "rows").read_text() == "restore"
        assert [file.read_text() for file in image.root.glob("shop/.replaced/*/rows")] == ["old"]


def test_no_swap_is_resumed_over_a_later_one(volume):
    seal(volume, "first")
    seal(volume, "second")
    with pytest.raises(ManorError, match="a later restore"):
        SealedCopy(volume, "first").resume_swap()
    assert (volume.path / "rows").read_text() == "old"
