"""Delivered files get their times, although images share them through hard links."""

import os

import pytest

from manor.image_delivery import receiver
from manor.image_delivery.manifest import build
from manor.image_delivery.times import format_times, parse_times
from manor.model.delivery_errors import ImageMalformed
from tests.image_delivery.test_receiver import Node, image


def deliver(node, root, name, times):
    manifest, _ = build(root)
    node.send(root, node.receiver.begin("site", name, manifest.text))
    text = format_times(times.get(entry.path, 5) for entry in manifest.entries)
    node.receiver.set_times("site", name, manifest.id, text)
    node.receiver.commit("site", name, manifest.id)
    assert node.receiver.times("site", name) == text.encode()
    assert build(node.images / name)[0] == manifest


def test_equal_files_keep_different_times_within_and_between_images(tmp_path, monkeypatch):
    node, root = Node(tmp_path / "node"), image(tmp_path / "a", one="same", two="same", three="same")
    first = {b"one": 100, b"two": 200, b"three": 200, b"usr/bin": 300, b"usr/bin/alias": 400, b"usr/bin/tool": 500}
    releases = {"app.1": first, "app.2": first | {b"one": 101, b"usr/bin/tool": 501}}
    for name, times in releases.items():
        deliver(node, root, name, times)
    for name, times in releases.items():
        assert {path: os.lstat(node.images / name / path.decode()).st_mtime for path in times} == times
    assert os.path.samefile(node.images / "app.1/two", node.images / "app.2/three")
    assert os.access(node.images / "app.2/usr/bin/tool", os.X_OK)

    receiver.remove_tree(node.images / "app.1")
    monkeypatch.setattr(receiver, "KEPT_S", -10.0)
    node.receiver.sweep("site")
    assert all((node.images / ".objects" / name).exists() for name in build(root)[0].objects)  # for other nodes
    assert node.receiver.times("site", "app.1") == b""


@pytest.mark.parametrize("text", ["2*5", "4*5", "3*-1", "3*5 x", "99999999*1"])
def test_times_must_fit_the_manifest(text):
    assert parse_times(format_times([7, 7, -1]), 3) == [7, 7, 0]
    with pytest.raises(ImageMalformed, match="of 3 entries"):
        parse_times(text, 3)
