"""Fixtures that give each test a fresh virtual machine.

MANOR_MACHINES names the Debian releases (default: "12 13").
MANOR_MACHINES_PACKAGE names a package to test instead of this checkout's.
"""

import contextlib
import fcntl
import os
from pathlib import Path

import pytest

from manor.deploy.packaging.deb import build_package
from manor.deploy.packaging.targets import Target
from tests.machines.debian import CACHE, PYTHONS
from tests.machines.image import PLAIN, build_image
from tests.machines.node import DAEMONS, Node

RELEASES = os.environ.get("MANOR_MACHINES", "12 13").split()


@contextlib.contextmanager
def locked_image(release, variant=PLAIN):
    """Yield an image, which no other run replaces meanwhile, and the package in it."""
    CACHE.mkdir(parents=True, exist_ok=True)
    with open(CACHE / f"{release}-{variant.name}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        package = Path(os.environ.get("MANOR_MACHINES_PACKAGE") or build_package(Target("amd64", PYTHONS[release])))
        yield build_image(release, package, variant), package.absolute()


@pytest.fixture(scope="session", params=RELEASES, ids="debian{}".format)
def image(request):
    with locked_image(request.param) as (directory, _):
        yield directory


@pytest.fixture(scope="session")
def lithos_snapshot(image):
    snapshot = image / "lithos"
    if not (snapshot / "memory").exists():
        with Node(image, snapshot) as node:
            node.run("systemctl is-system-running --wait || { systemctl --failed; false; }")
            node.idle_pid()
            node.save()
    return snapshot


@pytest.fixture(scope="session")
def full_snapshot(image, lithos_snapshot):
    snapshot = image / "full"
    if not (snapshot / "memory").exists():
        with Node(image, snapshot, lithos_snapshot) as node:
            node.run(f"systemctl enable --now {DAEMONS} || {{ journalctl -n 50 --no-pager; false; }}")
            node.wait_healthy()
            node.save()
    return snapshot


@pytest.fixture
def node(request, image, lithos_snapshot, tmp_path):
    """A machine that runs only lithos."""
    yield from _resume(request, Node(image, tmp_path, lithos_snapshot))


@pytest.fixture
def full_node(request, image, full_snapshot, tmp_path):
    """A machine that runs lithos, cantal and verwalter."""
    yield from _resume(request, Node(image, tmp_path, full_snapshot))


def _resume(request, node):
    failures = request.session.testsfailed
    with node:
        yield node
        if request.session.testsfailed > failures:
            print(node.run("journalctl -n 60 --no-pager | cat; find /var/log/lithos -name '*.log' | xargs tail -n 20"))
