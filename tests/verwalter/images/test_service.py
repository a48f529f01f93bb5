"""Image garbage collection, in a real verwalter."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from manor.host.kernel import mounts
from manor.image_delivery.layers import LAYER_FILE, LayerFile
from manor.image_delivery.manifest import build
from manor.image_delivery.receiver import Place, Receiver
from tests.image_delivery.test_receiver import Node
from tests.verwalter.cluster import ALONE, SITE, Cluster
from tests.waiting import wait_until

pytestmark = pytest.mark.system


def with_lithos(cluster: Cluster, clean_above: int = 100) -> Path:
    """One sandbox, `site`; nothing runs in it. The image directory."""
    root = cluster.directory
    images, lithos, used = root / "images", root / "lithos", root / "alpha/var/used-images"
    for directory in (images / "site.0", images / "site.1", lithos / "sandboxes", lithos / "processes", used):
        directory.mkdir(parents=True)
    (lithos / "master.yaml").write_text(f"runtime-dir: {root}/run\nlog-dir: {root}/lithos-log\n")
    (lithos / "processes/site.yaml").write_text("{}\n")
    (lithos / "sandboxes/site.yaml").write_text(
        f"image-dir: {images}\nused-images-list: {used}/site.txt\nallow-users: [1000]\n"
    )
    cluster.write(
        "alpha",
        "verwalter.yaml",
        f"{ALONE}lithos: {{master: {lithos}/master.yaml}}\n"
        f"delivery: {{port: {cluster.port + 2}, clean-above: {clean_above}}}\n",
    )
    cluster.write("alpha", "scheduler/v1/roles.yaml", SITE.replace("sandbox: null", "sandbox: site"))
    return images


def test_an_image_that_the_schedule_does_not_name_goes_once_a_day(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, ["alpha"])
    images, cleaned = with_lithos(cluster), tmp_path / "alpha/var/used-images/.cleaned"
    cluster.write("alpha", "runtime/site/v1.yaml", "").unlink()

    def a_day_passes() -> None:
        cleaned.touch()
        os.utime(cleaned, (0, 0))

    try:
        a_day_passes()
        cluster.start()
        cluster.wait_stable()
        wait_until(lambda: cleaned.stat().st_mtime > 0, "the daily cleaning", tolerate=FileNotFoundError)
        program = f"{Path(sys.executable).parent}/lithos_clean"
        clean = [program, "-C", f"{tmp_path}/lithos/master.yaml", "--delete-unused"]
        assert subprocess.run(clean, stderr=subprocess.DEVNULL).returncode == 1, "nobody knows what is used"
        assert sorted(os.listdir(images)) == ["site.0", "site.1"]
        release = "daemons: {web: {image: site.1, config: /config/web.yaml}}\n"
        cluster.write("alpha", "runtime/site/v1.yaml", release)
        wait_until(lambda: cluster.ask("alpha", "schedule")[1]["data"]["images"], "a schedule that names images")
        a_day_passes()
        cluster.write("alpha", "runtime/site/v2.yaml", release)  # each new schedule is a reason to look
        wait_until(lambda: not (images / "site.0").exists(), "the image that nobody uses to go")
        wait_until(lambda: cleaned.stat().st_mtime > 0, "the end of the cleaning", tolerate=FileNotFoundError)
        assert os.listdir(images) == ["site.1"]
        (tmp_path / "lithos/processes/site.yaml").unlink()  # as on a node that never ran the role
        assert cluster.ask("alpha", "action", {"role": "site", "action": "remove"})[1]["ok"]
        wait_until(
            lambda: (cleaned.parent / "site.txt").read_text() == "",
            "the list of the removed role to be empty",
            tolerate=FileNotFoundError,
        )
        a_day_passes()
        wait_until(lambda: not os.listdir(images), "the images of the last role to go")
    finally:
        cluster.close()
        print(cluster.log("alpha")[-3000:])


@pytest.fixture
def small_disk(tmp_path):
    (images := tmp_path / "images").mkdir()
    mounts.mount("manor-test", images, "tmpfs", 0, "size=10m,nr_inodes=1000")
    yield images
    mounts.unmount(images, lazy=True)


def fill(directory):
    with pytest.raises(OSError, match="No space left"):
        (directory / ".filler").write_bytes(b"x" * (11 << 20))


def begin_delivery(cluster, root, size):
    """Offer an image with a file of this size. The node needs twice that to accept it."""
    root.mkdir()
    (root / "file").write_bytes(b"x" * size)
    offer = {"sandbox": "site", "name": root.name, "manifest": build(root)[0].text.decode()}
    return cluster.ask("alpha", "delivery/begin", offer)


@pytest.mark.parametrize("lacking", ["space", "all space", "inodes", "room in the report", "room for an image"])
def test_superseded_images_go_as_soon_as_room_is_short(tmp_path, small_disk, lacking):
    cluster, node = Cluster(tmp_path, ["alpha"]), Node(tmp_path)
    images, listed = with_lithos(cluster, clean_above=85), tmp_path / "alpha/var/used-images/site.txt"
    listed.parent.rmdir()
    (images / ".lists").mkdir()
    listed.parent.symlink_to(images / ".lists")  # on the same disk
    node.receiver = Receiver({"site": Place(images)}.get, tmp_path / "alpha/var/delivery")

    def deliver(name, *below):
        (root := tmp_path / "built" / name).mkdir(parents=True, exist_ok=True)
        (root / "name").write_text(name)
        if name == "code.3":
            (root / "large").write_text("3" * (3 << 20))
        (root / LAYER_FILE).write_bytes(bytes(LayerFile(below)))
        node.deliver(root, name)

    def release(number):
        deliver(f"code.{number}")
        deliver(f"app.{number}", "base", f"code.{number}")
        text = f"daemons: {{web: {{image: app.{number}, config: /config/web.yaml}}}}\n"
        cluster.write("alpha", f"runtime/site/v{number}.yaml", text)
        wait_until(lambda: node.receiver.was_scheduled("site", f"code.{number}"), "a schedule with the release")

    def stored():
        return {path.read_text() for path in (images / ".objects").iterdir()}

    try:
        deliver("base")
        cluster.write("alpha", "runtime/site/v1.yaml", "").unlink()
        cluster.start()
        cluster.wait_stable()
        for number in range(1, 9):
            release(number)
        assert not {"app.3", "app.4"} & set(cluster.ask("alpha", "schedule")[1]["data"]["images"]["site"])
        deliver("app.4", "base", "code.4")  # again, for a release that is yet to come
        deliver("unreleased")
        assert "app.3" in listed.read_text() and "code.3" in stored()
        cleaned = (listed.parent / ".cleaned").stat().st_mtime
        if lacking == "space":
            (images / ".filler").write_bytes(b"x" * (6 << 20))
        if lacking == "all space":
            fill(images)
        if lacking == "room for an image":
            assert begin_delivery(cluster, tmp_path / "built/large", 4 << 20)[0] == 200
            assert begin_delivery(cluster, tmp_path / "built/too-large", 11 << 20)[0] == 507
        for number in range({"room in the report": 500, "inodes": os.statvfs(images).f_favail - 100}.get(lacking, 0)):
            (images / f"{'.' * (lacking == 'inodes')}filler{number}").mkdir()
        wait_until(
            lambda: (listed.parent / ".cleaned").stat().st_mtime > cleaned, "a collection", tolerate=FileNotFoundError
        )
        assert not {"app.3", "code.3"} & {*os.listdir(images), *stored()}
        assert {"base", "app.4", "code.4", "app.8", "code.8", "unreleased"} <= stored() & set(os.listdir(images))
        assert (images / "site.0").exists(), "it has just been copied there by hand"
    finally:
        cluster.close()
        print(cluster.log("alpha")[-3000:])
