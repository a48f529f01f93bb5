"""Image garbage collection and the rsync daemon, in a real verwalter."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from manor.trust.keys import generate_key
from tests.verwalter.cluster import ALONE, SITE, Cluster, until

pytestmark = pytest.mark.system


def with_lithos(cluster: Cluster) -> Path:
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
        f"{ALONE}lithos: {{master: {lithos}/master.yaml}}\ndelivery: {{port: {cluster.port + 2}}}\n",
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
        until(lambda: cleaned.stat().st_mtime > 0, "the daily cleaning")
        program = f"{Path(sys.executable).parent}/lithos_clean"
        clean = [program, "-C", f"{tmp_path}/lithos/master.yaml", "--delete-unused"]
        assert subprocess.run(clean, stderr=subprocess.DEVNULL).returncode == 1, "nobody knows what is used"
        assert sorted(os.listdir(images)) == ["site.0", "site.1"]
        release = "daemons: {web: {image: site.1, config: /config/web.yaml}}\n"
        cluster.write("alpha", "runtime/site/v1.yaml", release)
        until(lambda: cluster.ask("alpha", "schedule")[1]["data"]["images"], "a schedule that names images")
        a_day_passes()
        cluster.write("alpha", "runtime/site/v2.yaml", release)  # each new schedule is a reason to look
        until(lambda: not (images / "site.0").exists(), "the image that nobody uses to go")
        until(lambda: cleaned.stat().st_mtime > 0, "the end of the cleaning")
        assert os.listdir(images) == ["site.1"]
        (tmp_path / "lithos/processes/site.yaml").unlink()  # as on a node that never ran the role
        assert cluster.ask("alpha", "action", {"role": "site", "action": "remove"})[1]["ok"]
        until(lambda: (cleaned.parent / "site.txt").read_text() == "", "the list of the removed role to be empty")
        a_day_passes()
        until(lambda: not os.listdir(images), "the images of the last role to go")
    finally:
        cluster.close()
        print(cluster.log("alpha")[-3000:])


def test_a_node_that_cannot_share_its_images_does_all_else(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without rsync, with a full disk, or an image directory whose name is no text, the daemon used to end."""
    (tmp_path / "cluster.key").touch(mode=0o600)
    (tmp_path / "cluster.key").write_text(generate_key() + "\n")
    cluster = Cluster(tmp_path, ["alpha"])
    (with_lithos(cluster) / os.fsdecode(b"\xff")).mkdir()
    monkeypatch.setenv("PATH", "/nonexistent")
    try:
        cluster.start()
        until(lambda: "not shared" in cluster.status("alpha").get("errors", {}).get("delivery", ""), "the error")
        cluster.wait_stable()
    finally:
        cluster.close()
        print(cluster.log("alpha")[-3000:])
