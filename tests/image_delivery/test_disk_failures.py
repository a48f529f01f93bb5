"""Deliveries to full and read-only disks, and from uploaders that are killed. Each disk is a small tmpfs."""

import contextlib
import os
import random
import signal
import subprocess
import sys

import pytest

from manor.http.trust.keys import generate_key
from manor.image_delivery import objects
from manor.image_delivery.manifest import build
from manor.model.delivery_errors import DiskFailed, NoSpace
from tests import busy_mounts
from tests.image_delivery.test_batches import LARGE, Upload, garbage
from tests.image_delivery.test_push import have, make_image, push
from tests.image_delivery.test_receiver import Node, image
from tests.verwalter.cluster import Cluster, with_sandbox
from tests.waiting import wait_until

pytestmark = pytest.mark.system

KILLED_PUSH = """
import os, sys
from manor.cli.projects.push import main
from manor.image_delivery.progress import LinesDisplay
LinesDisplay.node = lambda self, name, state, percent=0: percent >= 50 and os.killpg(0, 9)
main(sys.argv[1:])
"""


@contextlib.contextmanager
def small_disk(path):
    path.mkdir(parents=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=24m,nr_inodes=1000", "manor-test", path], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", path], check=True)


@contextlib.contextmanager
def full(disk):
    status = os.statvfs(disk)
    (disk / "filler").write_bytes(bytes(status.f_bavail * status.f_frsize))
    yield "free some space there"
    (disk / "filler").unlink()


@contextlib.contextmanager
def read_only(disk):
    busy_mounts.make_read_only(disk)
    yield "Read-only file system"
    subprocess.run(["mount", "-o", "remount,rw", disk], check=True)


@pytest.fixture
def upload(tmp_path):
    with small_disk(tmp_path / "node/images"), small_disk(tmp_path / "node/state"):
        yield Upload(Node(tmp_path / "node"), image(tmp_path / "image", a="small", large=LARGE))


@pytest.mark.parametrize("disk", ["images", "state"])
@pytest.mark.parametrize("fault", [full, read_only])
def test_a_disk_fails_in_the_middle_of_an_upload(upload, tmp_path, disk, fault):
    bodies, images = upload.begin(), upload.node.images
    upload.write(bodies[:2])
    with fault(tmp_path / "node" / disk) as cause, pytest.raises(DiskFailed, match=f"^.*/node/{disk}: .*{cause}.*$"):
        upload.write(bodies[2:])
        upload.commit()
    assert not (images / "app.1").exists()
    assert upload.node.receiver.incoming("site") == {}
    if (disk, fault) != ("images", read_only):
        assert garbage(images) == []
    upload.finish()
    assert garbage(images) == []


def test_a_write_error_during_a_background_sync_fails_the_delivery(upload, monkeypatch):
    def sync(path):
        if path.name == ".objects":
            raise OSError(5, "Input/output error")

    monkeypatch.setattr(objects, "FLUSH_EVERY_BYTES", len(LARGE))
    monkeypatch.setattr(objects, "sync_file_system", sync)
    with pytest.raises(DiskFailed, match="Input/output error"):
        upload.finish()
    assert garbage(upload.node.images) == []


def test_a_lack_of_inodes_is_found_before_the_upload(upload, tmp_path):
    with pytest.raises(NoSpace, match="inodes are free"):
        Upload(upload.node, make_image(tmp_path / "many", 1100)).begin()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    directory = tmp_path_factory.mktemp("disks")
    (directory / "cluster.key").touch(mode=0o600)
    (directory / "cluster.key").write_text(generate_key())
    with small_disk(directory / "beta/images"), contextlib.closing(Cluster(directory, ("alpha", "beta"))) as cluster:
        with_sandbox(cluster)
        cluster.start()
        cluster.wait_leader()
        for name in cluster.names:
            wait_until(lambda name=name: all(one["report"] for one in cluster.ask(name, "nodes")[1].values()))
        yield cluster


@pytest.mark.parametrize(("fault", "entry"), [(full, "alpha"), (read_only, "beta")])
def test_a_node_names_the_cause_and_fetches_the_image_once_its_disk_works(cluster, tmp_path, capsys, fault, entry):
    disk, name = cluster.directory / "beta/images", fault.__name__
    make_image(tmp_path, 20, name)
    with fault(disk) as cause:
        assert push(cluster, "beta", tmp_path, "--name", name, "--nodes", "beta") == 1
        (line,) = capsys.readouterr().err.splitlines()
        assert line.startswith("manor push: beta: ") and str(disk) in line and cause in line
        assert push(cluster, entry, tmp_path, "--name", name) == 1
        line = capsys.readouterr().out.splitlines()[-1]
        assert line.startswith("beta: failed: ") and cause in line
        assert garbage(disk) == []
    wait_until(lambda: have(cluster, name, cluster.names) and "delivery" not in cluster.status("beta")["errors"])
    assert build(disk / name) == build(tmp_path)
    assert len({(cluster.directory / host / "images" / name / "d0/f0").stat().st_mtime for host in cluster.names}) == 1


@pytest.mark.parametrize("options", [(), ("--limit", "4Mi")], ids=["api", "rsync"])
@pytest.mark.slow
def test_a_killed_uploader_blocks_nothing(cluster, tmp_path, monkeypatch, options):
    """The disk has room for only one of the two uploads."""
    disk, scratch, rng = cluster.directory / "beta/images", tmp_path / "tmp", random.Random(len(options))
    for name in ("killed", "next"):
        (tmp_path / name).mkdir()
        for number in range(12):
            (tmp_path / name / str(number)).write_bytes(rng.randbytes(1 << 20))
    scratch.mkdir()
    monkeypatch.setenv("TMPDIR", str(scratch))
    monkeypatch.setattr("tempfile.tempdir", str(scratch))
    words = [tmp_path / "killed", "--sandbox", "site", "--url", f"{cluster.address['beta']}:{cluster.port}"]
    target = ("--name", f"app.{len(options)}", "--nodes", "beta")
    killed = subprocess.run([sys.executable, "-c", KILLED_PUSH, *words, *target, *options], process_group=0, timeout=90)
    assert killed.returncode == -signal.SIGKILL
    assert garbage(disk) and bool(os.listdir(scratch)) == bool(options)
    assert push(cluster, "beta", tmp_path / "next", *target) == 0
    assert garbage(disk) == os.listdir(scratch) == []
    for path in (disk / target[1]).iterdir():
        path.unlink()
    for path in garbage(disk):
        path.unlink()
