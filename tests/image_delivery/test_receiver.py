"""Manifests, and verification of untrusted uploads."""

from __future__ import annotations

import hashlib
import os
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from manor.config.errors import ManorError
from manor.image_delivery.manifest import Entry, Manifest, build, parse
from manor.image_delivery.receiver import BadObjects, Place, Receiver
from manor.image_delivery.releases import Releases
from manor.model.delivery_errors import BadUsage, ImageMalformed, NameTaken, NoSpace


def image(root: Path, **files: str) -> Path:
    (root / "usr/bin").mkdir(parents=True)
    (root / "usr/bin/tool").write_text("tool")
    (root / "usr/bin/tool").chmod(0o700)
    (root / "usr/bin/alias").symlink_to("tool")
    (root / "with space %").write_text("x")
    (root / "empty").mkdir()
    for name, text in files.items():
        (root / name).write_text(text)
    return root


class Node:
    def __init__(self, place: Path) -> None:
        self.images = place / "images"
        self.receiver = Receiver({"site": Place(self.images)}.get, place / "state")

    def send(self, root: Path, begun: dict) -> None:  # type: ignore[type-arg]
        manifest, _ = build(root)
        for name in begun["objects"]:
            shutil.copyfile(root / os.fsdecode(manifest.objects[name].path), Path(begun["staging"]) / name)

    def deliver(self, root: Path, name: str = "app.1") -> str:
        manifest, _ = build(root)
        begun = self.receiver.begin("site", name, manifest.text)
        if begun["state"] == "wanted":
            self.send(root, begun)
            self.receiver.commit("site", name, manifest.id)
        return manifest.id


@pytest.fixture
def node(tmp_path: Path) -> Node:
    return Node(tmp_path / "node")


def test_a_manifest_is_written_as_it_is_described(tmp_path: Path) -> None:
    manifest, set_id = build(image(tmp_path / "a"))
    lines = manifest.text.decode().splitlines()
    assert lines[0] == "manor-manifest 1"
    assert [" ".join(line.split()[:2]) for line in lines[1:]] == [
        "d empty", "d usr", "d usr/bin", "l usr/bin/alias", "x usr/bin/tool", "f with%20space%20%25"
    ]  # fmt: skip
    assert set_id == 0
    assert parse(manifest.text) == manifest


def test_what_vagga_has_noted_is_believed_until_a_file_is_touched(tmp_path: Path) -> None:
    root = tmp_path / "app.1/root"
    image(root, x="one", y="one")
    hashes = {"x": "1" * 64, "y": "2" * 64}
    for name in hashes:
        os.utime(root / name, ns=(7, 7))
    lines = [f"f 0644 0:0 3 7 {content} - {name}\n" for name, content in hashes.items()]
    (root.parent / "files").write_text("".join(lines))
    os.utime(root / "y")
    found = {entry.path.decode(): entry.hash for entry in build(root)[0].entries}
    assert found["x"] == hashes["x"]
    assert found["y"] == hashlib.sha256(b"one").hexdigest()
    (root.parent / "files").write_text("no list of vagga's\n")
    found = {entry.path.decode(): entry.hash for entry in build(root)[0].entries}
    assert found["x"] == found["y"]


@given(st.binary(max_size=200))
def test_no_bytes_make_a_path_that_leads_out(noise: bytes) -> None:
    for text in (
        noise,
        b"manor-manifest 1\n" + noise,
        b"manor-manifest 1\nl x /etc\nf x/passwd 1 " + b"a" * 64 + b"\n",
    ):
        try:
            manifest = parse(text)
        except ImageMalformed:
            continue
        assert all(b".." not in entry.path.split(b"/") and entry.path[:1] != b"/" for entry in manifest.entries)


def test_paths_below_links_and_upwards_are_refused() -> None:
    for entries in (
        [Entry("l", b"x", target=b"/etc"), Entry("f", b"x/passwd", 1, "a" * 64)],
        [Entry("f", b"../x", 1, "a" * 64)],
        [Entry("d", b"a"), Entry("d", b"a/..")],
        [Entry("d", b"b"), Entry("d", b"a")],
    ):
        with pytest.raises(ImageMalformed, match=r"manifest:\d:"):
            parse(Manifest(tuple(entries)).text)


def test_what_no_image_has_is_named(tmp_path: Path) -> None:
    os.mkfifo(image(tmp_path / "a") / "pipe")
    with pytest.raises(ImageMalformed, match="/pipe: is a socket or pipe"):
        build(tmp_path / "a")


def test_an_image_arrives_whole_and_shares_what_did_not_change(node: Node, tmp_path: Path) -> None:
    first, second = image(tmp_path / "a", x="one", y="same"), image(tmp_path / "b", x="two", y="same")
    id = node.deliver(first)
    assert build(node.images / "app.1")[0].id == id
    assert node.receiver.image_id("site", "app.1") == id
    assert (node.images / "app.1/usr/bin/tool").stat().st_mode & 0o777 == 0o755
    node.deliver(second, "app.2")
    assert (node.images / "app.1/y").stat().st_ino == (node.images / "app.2/y").stat().st_ino
    assert ((node.images / "app.1/x").read_text(), (node.images / "app.2/x").read_text()) == ("one", "two")
    assert node.receiver.begin("site", "app.1", build(first)[0].text)["state"] == "have"
    with pytest.raises(NameTaken):
        node.deliver(second, "app.1")


def test_links_and_flipped_bits_in_staging_harm_nothing(node: Node, tmp_path: Path) -> None:
    """A symlink that rsync had left in staging was followed, and files outside of all images were written."""
    root, precious = image(tmp_path / "a", x="x" * 1000, y="y", z="z"), tmp_path / "precious"
    precious.write_text("x" * 1000)
    manifest, _ = build(root)
    begun = node.receiver.begin("site", "app.1", manifest.text)
    node.send(root, begun)
    by_path = {os.fsdecode(entry.path): name for name, entry in manifest.objects.items()}
    linked, flipped, held = (Path(begun["staging"]) / by_path[name] for name in ("x", "y", "z"))
    linked.unlink()
    linked.symlink_to(precious)
    flipped.write_text("0")
    os.link(held, tmp_path / "held")  # by which its sender could change it later
    before = precious.stat()
    with pytest.raises(BadObjects) as caught:
        node.receiver.commit("site", "app.1", manifest.id)
    assert caught.value.names == sorted(by_path[name] for name in "xyz")
    assert precious.stat() == before
    assert not (node.images / "app.1").exists()
    again = node.receiver.begin("site", "app.1", manifest.text)
    assert again["objects"] == caught.value.names, "only these are sent again"
    node.send(root, again)
    node.receiver.commit("site", "app.1", manifest.id)
    assert build(node.images / "app.1")[0].id == manifest.id


def test_a_sender_who_goes_on_writing_changes_no_image(node: Node, tmp_path: Path) -> None:
    """With `rsync --inplace`, who may write to staging only could exchange programs of images that were verified."""
    root = image(tmp_path / "a", x="good")
    manifest, _ = build(root)
    begun = node.receiver.begin("site", "app.1", manifest.text)
    node.send(root, begun)
    (name,) = (name for name, entry in manifest.objects.items() if entry.path == b"x")
    with open(Path(begun["staging"]) / name, "r+b", buffering=0) as sent:
        node.receiver.commit("site", "app.1", manifest.id)
        sent.write(b"evil")
    assert (node.images / "app.1/x").read_text() == "good"


def test_an_interrupted_push_beside_another_harms_no_image(node: Node, tmp_path: Path) -> None:
    """`--partial` of a slower push used to truncate files of the image that the faster one had published."""
    root = image(tmp_path / "a", x="x" * 1000)
    manifest, _ = build(root)
    begun = node.receiver.begin("site", "app.1", manifest.text)
    node.send(root, begun)
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda _: node.receiver.commit("site", "app.1", manifest.id), range(4)))
    Path(begun["staging"]).mkdir(exist_ok=True)
    (Path(begun["staging"]) / begun["objects"][0]).write_text("half")
    assert build(node.images / "app.1")[0].id == manifest.id


def test_an_object_enters_the_store_only_after_it_is_on_disk(node, tmp_path, monkeypatch):
    at_sync = []
    store = node.images / ".objects"
    monkeypatch.setattr("manor.image_delivery.objects.sync_file_system", lambda _: at_sync.append(os.listdir(store)))
    node.deliver(image(tmp_path / "a"))
    assert at_sync == [[]]
    assert len(os.listdir(store)) == 2


def test_objects_that_a_power_loss_truncated_are_replaced(node, tmp_path):
    root, store = image(tmp_path / "a", large="x" * 600_000, twin="x" * 600_000), node.images / ".objects"
    manifest, _ = build(root)
    store.mkdir(parents=True)
    for name in manifest.objects:
        (store / name).touch()
    node.deliver(root)
    assert build(node.images / "app.1")[0] == manifest
    assert node.receiver.begin("site", "app.2", manifest.text)["objects"] == []


def test_what_was_copied_by_hand_counts_if_it_is_the_same(node: Node, tmp_path: Path) -> None:
    root = image(tmp_path / "a")
    node.images.mkdir(parents=True)
    shutil.copytree(root, node.images / "app.1", symlinks=True)
    assert node.receiver.begin("site", "app.1", build(root)[0].text)["state"] == "have"
    with pytest.raises(NameTaken):
        node.receiver.begin("site", "app.1", build(image(tmp_path / "b", x="1"))[0].text)


def test_an_image_that_has_no_room_is_refused_before_it_comes(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("manor.image_delivery.receiver._free_bytes", lambda _: 1 << 20)
    large = Manifest((Entry("f", b"x", 2 << 20, "0" * 64),))
    with pytest.raises(NoSpace, match=r"1 MiB are free below .*, 4 MiB are needed"):
        node.receiver.begin("site", "app.1", large.text)


def test_what_nobody_needs_goes_after_a_day(node: Node, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    root = image(tmp_path / "a", x="1")
    node.deliver(root)
    node.deliver(image(tmp_path / "c", kept="3"), "app.3")
    node.receiver.begin("site", "app.2", build(image(tmp_path / "b", x="2"))[0].text)
    shutil.rmtree(node.images / "app.1")
    node.receiver.sweep("site")
    assert any((node.images / ".objects").iterdir())
    later = __import__("time").time() + 25 * 3600
    monkeypatch.setattr("manor.image_delivery.receiver.settled_time", lambda: later)
    node.receiver.sweep("site")
    kept = {path.stat().st_ino for path in (node.images / "app.3").rglob("*") if path.is_file()}
    assert {path.stat().st_ino for path in (node.images / ".objects").iterdir()} == kept
    assert not any((node.images / ".staging").iterdir())
    assert not any((tmp_path / "node/state/coming").iterdir())
    assert node.receiver.incoming("site") == {}, "what was broken off is not looked at for ever"
    assert node.receiver.image_id("site", "app.1") is None


@pytest.mark.parametrize("name", ["../x", ".x", "a/b", "", "x\0"])
def test_names_that_are_none(node: Node, tmp_path: Path, name: str) -> None:
    with pytest.raises(BadUsage):
        node.receiver.begin("site", name, build(image(tmp_path / "a"))[0].text)


def test_releases_are_never_replaced(tmp_path: Path) -> None:
    releases = Releases(tmp_path)
    releases.put("site", "v1", b"daemons: {web: {config: /c}}")
    releases.put("site", "v1", b'{"daemons": {"web": {"config": "/c"}}}')
    with pytest.raises(NameTaken):
        releases.put("site", "v1", b"daemons: {}")
    for role, version, text in (
        ("site", "x1", b"{}"),
        ("../x", "v1", b"{}"),
        ("site", "v2", b"[1]"),
        ("site", "v2", b"{"),
    ):
        with pytest.raises(ManorError):
            releases.put(role, version, text)
    assert [path.name for path in tmp_path.rglob("*.yaml")] == ["v1.yaml"]
