"""Uploads in batches: any order, corruption, restarts, and deliveries that nobody finishes."""

import hashlib
import os
import random
import shutil
from unittest.mock import MagicMock

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from manor.image_delivery import batches, objects, receiver
from manor.image_delivery.batches import BATCH_BYTES_MIN, BatchQueue, count_bytes, read_batch
from manor.image_delivery.manifest import Manifest, build, parse
from manor.image_delivery.receiver import BadObjects
from manor.image_delivery.upload import BegunDelivery, object_opener, upload_objects, wanted_ranges
from manor.model.delivery_errors import BadUsage, ImageMalformed, NotBegun
from manor.model.path_names import is_relative_path
from tests.image_delivery.test_receiver import Node, image
from tests.waiting import wait_until

LARGE = "large" * 100_000


class Upload:
    def __init__(self, node, root, name="app.1"):
        self.node, self.root, self.name, self.manifest = node, root, name, build(root)[0]

    def begin(self):
        """Return the batches that the node needs."""
        self.ranges = wanted_ranges(
            self.manifest,
            msgspec.convert(self.node.receiver.begin("site", self.name, self.manifest.text), BegunDelivery),
        )
        opener = object_opener(self.root, self.manifest, None)
        return [read_batch(batch, opener) for batch in iter(BatchQueue(self.ranges).take, [])]

    def write(self, bodies):
        for body in bodies:
            self.node.receiver.write("site", self.name, self.manifest.id, body)

    def commit(self):
        self.node.receiver.commit("site", self.name, self.manifest.id)
        assert build(self.node.images / self.name)[0] == self.manifest

    def finish(self):
        self.write(self.begin())
        self.commit()

    def wanted_paths(self):
        self.begin()
        return {self.manifest.objects[name].path for name, _, _ in self.ranges}


def garbage(images):
    unused = [path for path in images.glob(".objects/*") if path.stat().st_nlink == 1]
    return [*images.glob(".new.*"), *images.glob(".staging/*"), *unused]


@pytest.fixture
def upload(tmp_path):
    return Upload(Node(tmp_path / "node"), image(tmp_path / "image", a="small", b="small", large=LARGE, none=""))


@pytest.mark.parametrize("seed", range(3))
def test_batches_may_repeat_and_come_in_any_order(upload, tmp_path, seed):
    bodies = upload.begin() * 2
    random.Random(seed).shuffle(bodies)
    upload.write(bodies)
    upload.commit()
    assert garbage(upload.node.images) == os.listdir(tmp_path / "node/state/coming") == []


def test_corrupt_objects_are_requested_again_and_verified_ones_cannot_be_changed(upload):
    corrupt = [body.replace(b"small", b"Small").replace(b"large", b"Large", 1) for body in upload.begin()]
    upload.write(corrupt)
    with pytest.raises(BadObjects):
        upload.commit()
    assert upload.wanted_paths() == {b"b", b"large"}
    upload.write(upload.begin() + corrupt)
    upload.commit()


def test_a_large_file_resumes_where_it_stopped(upload):
    upload.write(upload.begin()[:3])
    upload.begin()
    assert 0 < count_bytes(upload.ranges) < len(LARGE) / 2
    assert 0.5 < upload.node.receiver.incoming("site")["app.1"] < 1
    upload.finish()


def test_after_a_power_loss_only_intact_files_are_reused(upload, tmp_path):
    upload.write(upload.begin())
    (tree,) = upload.node.images.glob(".new.*")
    (tree / "b").write_bytes(bytes(5))
    (tmp_path / "node/state/coming" / upload.manifest.id).write_text("manor-mani")
    upload.node = Node(tmp_path / "node")
    with pytest.raises(NotBegun):
        upload.commit()
    assert upload.wanted_paths() == {b"b"}
    upload.finish()
    assert garbage(upload.node.images) == []


def test_objects_that_are_collected_during_an_upload_are_requested(upload):
    Upload(upload.node, upload.root, "app.0").finish()
    assert upload.begin() == []
    shutil.rmtree(upload.node.images / "app.0")
    for path in upload.node.images.glob(".objects/*"):
        path.unlink()
    with pytest.raises(BadObjects):
        upload.commit()
    upload.finish()


@pytest.fixture
def second(upload, tmp_path):
    """An upload that shares all but its large file with an image on the node."""
    upload.finish()
    return Upload(upload.node, image(tmp_path / "second", a="small", b="small", large=LARGE.upper()), "app.2")


def test_stored_objects_are_linked_while_the_others_are_in_transit(second):
    first, *rest = second.begin()
    second.write([first])
    (tree,) = second.node.images.glob(".new.*")
    wait_until(lambda: (tree / "with space %").exists(), "the last stored file is linked")
    assert (tree / "a").samefile(second.node.images / "app.1/a")
    second.write(rest)
    second.commit()


def test_an_object_that_is_collected_before_it_is_linked_is_requested(second):
    bodies = second.begin()
    (second.node.images / ".objects" / hashlib.sha256(b"tool").hexdigest()).with_suffix(".x").unlink()
    second.write(bodies)
    with pytest.raises(BadObjects):
        second.commit()
    assert second.wanted_paths() == {b"usr/bin/tool"}
    second.finish()


def test_only_flushed_objects_enter_the_store_during_the_final_sync(upload, monkeypatch):
    store, (first, *rest) = upload.node.images / ".objects", upload.begin()
    flushed, stored = [], []

    def sync(path):
        if path != store:
            wait_until(lambda: len(os.listdir(store)) >= len(flushed), "the flushed objects are in the store")
            stored.extend(os.listdir(store))

    monkeypatch.setattr(objects, "sync_file_system", sync)
    monkeypatch.setattr(objects, "FLUSH_EVERY_BYTES", 1)
    upload.write([first])
    objects._FLUSHER.submit(int).result()
    monkeypatch.setattr(objects, "FLUSH_EVERY_BYTES", 1 << 30)
    upload.begin()
    flushed.extend(upload.manifest.objects.keys() - {name for name, _, _ in upload.ranges})
    upload.write(rest)
    upload.commit()
    assert sorted(stored) == sorted(flushed) and 0 < len(stored) < len(os.listdir(store))


def test_a_concurrent_delivery_completes_another(upload):
    upload.write(upload.begin()[:3])
    Upload(upload.node, upload.root, "app.2").finish()
    upload.commit()
    assert garbage(upload.node.images) == []


@pytest.mark.parametrize("restarts", [False, True])
def test_an_abandoned_upload_expires(upload, tmp_path, monkeypatch, restarts):
    upload.write(upload.begin()[:3])
    node = Node(tmp_path / "node") if restarts else upload.node
    node.receiver.expire("site")
    assert len(garbage(node.images)) == 2
    monkeypatch.setattr(receiver, "RESUMABLE_S", -1)
    node.receiver.expire("site")
    assert garbage(node.images) == os.listdir(tmp_path / "node/state/coming") == []
    assert node.receiver.incoming("site") == {}


def test_file_modes_do_not_depend_on_the_umask(upload):
    before = os.umask(0o077)
    try:
        upload.finish()
    finally:
        os.umask(before)
    assert (upload.node.images / "app.1/large").stat().st_mode & 0o777 == 0o644


@pytest.mark.parametrize("body", [b"", b"{}", b"\x91\x93\xa1\xff\x00\xc4\x00"])
def test_a_malformed_batch_is_refused(upload, body):
    with pytest.raises(BadUsage, match="not a batch"):
        upload.write([body])


@pytest.mark.parametrize(("size", "connections"), [(BATCH_BYTES_MIN, 0), (BATCH_BYTES_MIN + 1, 1)])
def test_a_single_batch_leaves_the_tunnel_open_for_the_commit(tmp_path, size, connections):
    (tmp_path / "object").write_bytes(bytes(size))
    agent = MagicMock()
    upload_objects(agent, "/", [("object", 0, size)], lambda name: os.open(tmp_path / name, os.O_RDONLY), print)
    assert (agent.keep_alive.call_count, agent.send.call_count) == (connections, 1 - connections)


def test_batches_follow_the_speed_of_the_link():
    queue = BatchQueue([("a", 0, 1 << 30)])
    queue.record(queue.take(), 0.001)
    batch = queue.take()
    assert count_bytes(batch) == batches.BATCH_BYTES_MAX
    queue.record(batch, 8 * batches.BATCH_S)
    assert count_bytes(queue.take()) == batches.BATCH_BYTES_MAX // 8


def test_too_many_files_are_refused_before_any_is_read(upload, monkeypatch):
    monkeypatch.setattr("manor.image_delivery.manifest.MANIFEST_BYTES_MAX", 300)
    monkeypatch.delattr("manor.image_delivery.manifest.hash_file")
    for refused in (upload.begin, lambda: build(upload.root)):
        with pytest.raises(ImageMalformed, match="too many files"):
            refused()


@settings(derandomize=True, max_examples=500, deadline=None)
@given(
    st.lists(st.sampled_from([b"a/", b"b", b".", b"/", b"%20", b"%62", b"%2F", b"\r", b"\0"]), max_size=4),
    st.sampled_from([b"1", b"01"]),
    st.sampled_from([b"\n", b" 600 1:1\n", b" 644 0:0\n", b" 0600 1:1\n", b" \n", b"\n\n", b""]),
)
def test_only_canonical_manifests_with_safe_paths_are_accepted(parts, size, end):
    text = b"manor-manifest 2\nd a 700 0:0\nf %b %b %b%b" % (b"".join(parts), size, b"0" * 64, end)
    try:
        entries = parse(text).entries
    except ImageMalformed:
        return
    assert Manifest(entries).text == text
    assert is_relative_path(entries[1].path)
