"""A node copies an image from another sandbox only for a sender that has its content."""

import random
import shutil

import pytest

from manor.image_delivery.batches import read_batch
from manor.image_delivery.manifest import build
from manor.image_delivery.proof import PART_BYTES_MIN, prove
from manor.image_delivery.receiver import BadObjects, Place, Receiver
from manor.image_delivery.upload import object_opener
from tests.image_delivery.test_receiver import image


class Sender:
    """It has sent an image to `production`."""

    def __init__(self, place):
        self.place = place
        self.root = image(place / "image")
        (self.root / "large").write_bytes(random.Random(0).randbytes(PART_BYTES_MIN))
        self.manifest, _ = build(self.root)
        self.open = object_opener(self.root, self.manifest, None)
        self.node = Receiver(lambda sandbox: Place(place / sandbox), place / "state")
        assert not self.begin("production")
        self.upload("production")

    def begin(self, sandbox):
        self.node.begin(sandbox, "app.1", self.manifest.text)
        return self.node.offer(sandbox, "app.1", self.manifest.id).get("challenge")

    def upload(self, sandbox):
        delivery = sandbox, "app.1", self.manifest.id
        self.node.write(*delivery, read_batch(self.node.missing_ranges(*delivery), self.open))
        self.node.commit(*delivery)

    def commit_with(self, proof):
        self.node.reuse("staging", "app.1", self.manifest.id, proof)
        self.node.commit("staging", "app.1", self.manifest.id)

    def has_arrived(self):
        return build(self.place / "staging/app.1")[0] == self.manifest


def test_a_right_proof_replaces_the_upload(tmp_path):
    sender = Sender(tmp_path)
    sender.commit_with(prove(sender.begin("staging"), sender.manifest.objects, sender.open))
    assert sender.has_arrived()
    assert not (tmp_path / "staging/app.1/large").samefile(tmp_path / "production/app.1/large")


@pytest.mark.parametrize("fault", ["other content", "another delivery's challenge", "no challenge", "deleted"])
def test_otherwise_the_image_has_to_be_uploaded(tmp_path, fault):
    sender = Sender(tmp_path)
    challenge = sender.begin("staging")
    challenge = {"another delivery's challenge": sender.begin("third"), "no challenge": ""}.get(fault, challenge)
    if fault == "other content":
        (sender.root / "with space %").write_text("y")
    proof = prove(challenge, sender.manifest.objects, sender.open)
    (sender.root / "with space %").write_text("x")
    if fault == "deleted":
        shutil.rmtree(tmp_path / "production/.objects")
    with pytest.raises(BadObjects):
        sender.commit_with(proof)
    assert not sender.begin("staging")
    sender.upload("staging")
    assert sender.has_arrived()


def test_a_changed_image_gets_only_the_large_parts_that_are_the_same_throughout(tmp_path):
    node, root, rng = (
        Receiver(lambda sandbox: Place(tmp_path / sandbox), tmp_path / "state"),
        tmp_path / "image",
        random.Random(0),
    )
    half = PART_BYTES_MIN // 2
    sizes = {"app/vendor/a": half, "app/vendor/b/c": half, "app/vendor/tiny": 1, "app/large": 2 * half, "app/secret": 9}
    sizes |= {"app/small/a": 10, "app/edited/a": half, "app/edited/b": half}
    for path, size in sizes.items():
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).write_bytes(rng.randbytes(size))
    uploaded = set()
    for sandbox in ("production", "staging"):
        (root / "app/edited/code").write_text(sandbox)
        manifest, _ = build(root)
        delivery, open_object = (sandbox, "app.1", manifest.id), object_opener(root, manifest, None)
        node.begin(sandbox, "app.1", manifest.text)
        if offer := node.offer(*delivery):
            node.reuse(*delivery, prove(offer["challenge"], offer["offered"], open_object))
        ranges = node.missing_ranges(*delivery)
        uploaded = {manifest.objects[name].path.decode() for name, _, _ in ranges}
        node.write(*delivery, read_batch(ranges, open_object))
        node.commit(*delivery)
        assert build(tmp_path / sandbox / "app.1")[0] == manifest
    assert uploaded == {"app/secret", "app/small/a", "app/edited/a", "app/edited/b", "app/edited/code"}
