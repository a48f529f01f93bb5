"""A vagga image pushed by the ordinary user who built it: files of subordinate ids, a private one, a set-uid one."""

import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from manor.deploy.client.push import send
from manor.image_delivery.id_mapped import open_id_map
from manor.image_delivery.manifest import build, hash_file
from manor.image_delivery.receiver import Place, Receiver
from manor.image_delivery.rsync import RsyncTransport
from manor.image_delivery.source import find_source
from manor.image_delivery.upload import BegunDelivery, object_opener

pytestmark = pytest.mark.system

USER_ID = 23_456  # in no real user database
SUBORDINATE = 723_456

REMOTE_SHELL = """#!/bin/sh
# As if it were ssh: notes whom it believes to be, drops user and host, runs the rest.
id -u >> {seen}
cat /proc/self/uid_map >> {seen}
shift 1
exec "$@"
"""

AS_USER = """
set -e
mount --make-rprivate /
cp /etc/passwd {folder}/passwd; echo 'builder:x:{uid}:{uid}::{folder}/home:/bin/sh' >> {folder}/passwd
echo 'builder:{sub}:65535' > {folder}/sub
mount --bind {folder}/passwd /etc/passwd
mount --bind {folder}/sub /etc/subuid
mount --bind {folder}/sub /etc/subgid
exec setpriv --reuid {uid} --regid {uid} --clear-groups env HOME={folder}/home "$@"
"""


@pytest.fixture
def folder() -> Iterator[Path]:
    """A folder another user can reach."""
    with tempfile.TemporaryDirectory(prefix="manor-test-") as folder:
        Path(folder).chmod(0o755)
        yield Path(folder)


def make_image(built: Path) -> Path:
    root = built / "root"
    root.mkdir(parents=True)
    for name, owner, mode in [("sudo", 0, 0o4755), ("private", 0, 0o600), ("www", 33, 0o600), ("plain", 0, 0o644)]:
        path = root / name
        path.write_text(name)
        outside = USER_ID if owner == 0 else SUBORDINATE + owner - 1
        os.chown(path, outside, outside)
        path.chmod(mode)
    (root / "hidden").mkdir(mode=0o700)
    (root / "hidden/file").write_text("seen by 33 only")
    for path in (root / "hidden/file", root / "hidden"):
        os.chown(path, SUBORDINATE + 32, SUBORDINATE + 32)
    for path in (built, root):
        os.chown(path, USER_ID, USER_ID)
    for kind in ("uid_map", "gid_map"):
        (built / kind).write_text(f"0 {USER_ID} 1\n1 {SUBORDINATE} 65535\n")
    return root


def test_it_arrives_whole_and_the_remote_shell_runs_outside_of_the_id_map(folder: Path) -> None:
    home = folder / "home"
    home.mkdir()
    os.chown(home, USER_ID, USER_ID)
    seen, shell = folder / "seen", folder / "remote-shell"
    seen.touch()
    seen.chmod(0o666)
    shell.write_text(REMOTE_SHELL.format(seen=seen))
    shell.chmod(0o755)
    root = make_image(folder / "roots/deploy.1a2b3c4d")
    script = AS_USER.format(folder=folder, uid=USER_ID, sub=SUBORDINATE)
    words = [sys.executable, __file__, str(root), str(shell), str(folder / "node")]
    (folder / "node").mkdir()
    os.chown(folder / "node", USER_ID, USER_ID)
    done = subprocess.run(
        ["unshare", "--mount", "sh", "-c", script, "sh", *words],
        capture_output=True, text=True, timeout=120, cwd="/", check=False,
    )  # fmt: skip
    assert (done.returncode, done.stderr) == (0, ""), done.stdout
    assert done.stdout == "1\n", "files with set-id bits"
    place = folder / "node/images/deploy"
    assert build(place)[0].id == build(root)[0].id
    assert (place / "hidden/file").read_text() == "seen by 33 only"
    assert (place / "private").stat().st_mode & 0o777 == 0o644
    owner, id_map = seen.read_text().split("\n", 1)
    assert owner == str(USER_ID)
    assert id_map == Path("/proc/self/uid_map").read_text()


def test_a_layer_that_the_user_can_read_needs_no_namespace(folder: Path, monkeypatch) -> None:
    root = make_image(folder / "roots/layer.1a2b3c4d")
    (root / ".manor-layer").write_text("manor-layer 1\n")
    monkeypatch.setattr(subprocess, "Popen", None)
    with open_id_map(find_source(root), "ssh") as inside:
        owners = {path: one.uid for path, one in inside.read()[0].attributes.items()}
    assert (owners[b"www"], owners[b"private"]) == (33, 0)


def deliver(root: Path, shell: Path, node: Path) -> None:
    """What `manor push` does with one node, which here is a directory of the same user."""
    receiver = Receiver({"site": Place(node / "images")}.get, node / "state")
    source = find_source(root)
    with open_id_map(source, str(shell)) as inside:
        manifest, set_id = inside.read()
        open_object = object_opener(source.root, manifest, inside)  # as for an upload through the API
        assert all(hash_file(open_object(name)) == entry.hash for name, entry in manifest.objects.items())
        begun = msgspec.convert(receiver.begin("site", "deploy", manifest.text), BegunDelivery)
        send(source, manifest, begun, "10.0.0.9", RsyncTransport(rsh=str(shell)), inside, lambda _percent: None)
        receiver.commit("site", "deploy", manifest.id)
    print(set_id)


if __name__ == "__main__":
    deliver(*map(Path, sys.argv[1:]))
