"""Uploads in pack files."""

import os
from pathlib import Path

import pytest

from manor.image_delivery import packs
from manor.image_delivery.manifest import build
from manor.image_delivery.receiver import BadObjects
from tests.image_delivery.test_receiver import Node, image


@pytest.fixture
def upload(tmp_path):
    root, node = image(tmp_path / "image", a="first\n", twin="first\n", none="", z="last"), Node(tmp_path / "node")
    manifest, _ = build(root)
    staging = Path(node.receiver.begin("site", "app.1", manifest.text)["staging"])
    assert packs.write_packs(root, manifest.objects.values(), staging) == set(manifest.objects)
    (pack,) = staging.iterdir()
    return node, manifest, pack


def test_an_image_arrives_in_a_pack(upload):
    node, manifest, pack = upload
    pack.with_stem("again").write_bytes(pack.read_bytes())
    assert node.receiver.incoming("site") == {"app.1": 1.0}
    node.receiver.commit("site", "app.1", manifest.id)
    assert build(node.images / "app.1")[0] == manifest


def test_only_corrupt_and_truncated_objects_are_requested_again(upload):
    node, manifest, pack = upload
    pack.write_bytes(pack.read_bytes().replace(b"first", b"First")[:-1])
    with pytest.raises(BadObjects):
        node.receiver.commit("site", "app.1", manifest.id)
    again = node.receiver.begin("site", "app.1", manifest.text)["objects"]
    assert {manifest.objects[name].path for name in again} == {b"twin", b"z"}


@pytest.mark.parametrize("make", [os.mkfifo, os.mkdir, lambda path: path.symlink_to("moved")])
def test_a_pack_must_be_a_regular_file(upload, make):
    node, manifest, pack = upload
    pack.rename(pack.with_name("moved"))
    make(pack)
    with pytest.raises(BadObjects) as caught:
        node.receiver.commit("site", "app.1", manifest.id)
    assert caught.value.names == sorted(manifest.objects)
    assert not os.path.lexists(pack)


def test_large_objects_and_those_beyond_the_budget_are_not_packed(tmp_path, monkeypatch):
    monkeypatch.setattr(packs, "TEMPORARY_BYTES_MAX", 1000)
    root = image(tmp_path / "image", a="a" * 200_000, b="b" * 600, c="c" * 600)
    objects = build(root)[0].objects
    assert [objects[name].path for name in packs.write_packs(root, objects.values(), tmp_path)] == [b"b"]
