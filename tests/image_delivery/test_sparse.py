"""Runs of zeros take no space on a node."""

import os

import msgspec
import pytest

from manor.image_delivery.manifest import build
from tests.image_delivery.test_batches import Upload
from tests.image_delivery.test_receiver import Node, image
from tests.image_delivery.test_times import deliver

SIZE = 8 << 20
CONTENT = b"first".ljust(SIZE // 2 + 7, b"\0") + b"middle".ljust(SIZE // 2, b"\0")


@pytest.fixture
def root(tmp_path):
    root = image(tmp_path / "image")
    for name in ("lastlog", "twin"):
        (root / name).write_bytes(CONTENT)
    return root


def assert_sparse(path):
    assert path.read_bytes() == CONTENT
    assert path.stat().st_blocks * 512 < SIZE // 16


def test_batches_leave_holes(root, tmp_path):
    upload = Upload(Node(tmp_path / "node"), root)
    upload.finish()
    assert_sparse(upload.node.images / "app.1/lastlog")
    second = Upload(Node(tmp_path / "second"), upload.node.images / "app.1")
    second.finish()
    assert_sparse(second.node.images / "app.1/lastlog")


def test_staged_files_and_their_time_variants_leave_holes(root, tmp_path):
    deliver(node := Node(tmp_path / "node"), root, "app.1", {b"lastlog": 100, b"twin": 200})
    assert not os.path.samefile(node.images / "app.1/lastlog", node.images / "app.1/twin")
    for name in ("lastlog", "twin"):
        assert_sparse(node.images / "app.1" / name)


def test_zeros_replace_a_corrupt_piece(root, tmp_path):
    upload = Upload(Node(tmp_path / "node"), root)
    bodies = upload.begin()
    [name] = (name for name, entry in build(root)[0].objects.items() if entry.size > SIZE)
    upload.write([msgspec.msgpack.encode([(name, 1 << 20, b"corrupt")]), *bodies])
    upload.commit()
    assert_sparse(upload.node.images / "app.1/lastlog")
