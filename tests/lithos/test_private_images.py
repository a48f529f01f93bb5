"""The package closes the image directory to other logins, and every kind of sandbox still starts from it."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest

from tests.lithos.machine import Machine

TMPFILES = Path(__file__).parents[2] / "packaging/root/usr/lib/tmpfiles.d/manor.conf"
VERWALTER_ID = 990
MAPS = [{"inside": 0, "outside": 200_000, "count": 1000}]


@pytest.mark.parametrize(
    "sandbox", [{}, {"uid-map": MAPS, "gid-map": MAPS}, {"own-ids": True}], ids=["plain", "mapped", "own"]
)
def test_containers_start_from_images_that_a_login_cannot_read(machine: Machine, sandbox: dict[str, object]) -> None:
    lines = (line.split() for line in TMPFILES.read_text().splitlines())
    mode, user, group = next(words[2:] for words in lines if words[1] == "/var/lib/lithos/containers")
    ids = {"root": 0, "verwalter": VERWALTER_ID}
    hello = {"kind": "Command", "executable": "/bin/sh", "arguments": ["-c", "exit 7"], "user-id": 1}
    machine.image("first", {"hello": hello})
    machine.images.chmod(int(mode, 8))
    os.chown(machine.images, ids[user], ids[group])
    machine.sandbox("shop", **sandbox)
    machine.processes({"hello": {"kind": "Command", "image": "first", "config": "/config/hello.yaml"}})
    done = machine.command("hello")
    assert done.returncode == 7, done.stderr

    login = {"user": 65534, "group": 65534, "extra_groups": []}
    read = subprocess.run(["cat", "first/config/hello.yaml"], cwd=machine.images, capture_output=True, **login)
    assert read.returncode != 0 and read.stdout == b""
