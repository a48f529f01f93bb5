"""A cached root file system with this checkout's package and nginx installed, as `manor setup` installs them.

It has no identity, keys or state, and its daemons are disabled until `manor setup` configures the node.
"""

import hashlib
import os
import time
from pathlib import Path

from manor.cli.demo.base_image import base_tree
from manor.cli.demo.cluster import clean
from manor.cli.demo.main import CACHE
from manor.deploy.provision.packages import find_packages, install, install_ingress
from manor.deploy.provision.remote import Remote
from manor.host.kernel.files import locked_directory, remove_tree
from manor.image_delivery.progress import LinesDisplay
from tests.cli.demo.machines import machines
from tests.cli.demo.servers import make_different

_SNAPSHOTS = Path("/var/cache/manor-tests/nodes")
_BUILD = _SNAPSHOTS / "build"
_UNUSED_KEPT_S = 900  # far longer than another checkout takes to copy its snapshot
_IDENTITY = ("etc/machine-id", "etc/ssh/ssh_host_*", "root/.ssh", "var/lib/dbus/machine-id", "var/log/journal/*")


def installed_machines(count, **options):
    """Like `machines`, for a test that runs `manor setup` but is not about installation. Its nodes differ."""
    return machines(count, base=installed_tree(), prepare=make_different, **options)


def installed_tree(base=None):
    """Return the snapshot for the current package, building it if it is missing. Copy it at once."""
    base = base or base_tree(CACHE, lambda line: None)
    (package,) = find_packages()
    digest = hashlib.sha256(base.name.encode() + Path(__file__).read_bytes() + package.path.read_bytes())

    def install_manor(remote, display):
        install(remote, "node1", package, display)
        assert install_ingress(remote, package, display)
        remote.run("systemctl disable cantal lithos verwalter")

    return derived_tree(digest.hexdigest()[:16], base, install_manor)


def derived_tree(name, base, change):
    """The cached disk of a node that has booted from `base`, after `change(remote, display)`."""
    tree = _SNAPSHOTS / name
    _SNAPSHOTS.mkdir(mode=0o700, parents=True, exist_ok=True)
    with locked_directory(_SNAPSHOTS):
        if not tree.exists():
            clean(_BUILD)  # after a run that was killed
            remove_tree(_BUILD)
            _remove_unused()
            _build(tree, base, change)
        os.utime(tree)
    return tree


def _remove_unused():
    trash = _SNAPSHOTS / "trash"  # a half-deleted tree must not keep its name
    remove_tree(trash)
    for tree in list(_SNAPSHOTS.iterdir()):
        if tree.stat().st_mtime < time.time() - _UNUSED_KEPT_S:
            remove_tree(tree.rename(trash))


def _build(tree, base, change):
    with machines(1, _BUILD, base=base) as cluster:
        change(Remote("node1", cluster.ssh), LinesDisplay())
        cluster.kill_node("node1")
        disk = cluster.spec("node1").disk
        for pattern in _IDENTITY:
            for path in list(disk.glob(pattern)):
                remove_tree(path)
        disk.rename(tree)
