"""Nodes of Debian unstable."""

import shutil
import subprocess
import time
from pathlib import Path
from unittest import mock

from manor.cli.demo import base_image
from manor.deploy.provision.packages import CEPH_CLIENT_PACKAGES, CEPH_DAEMON_PACKAGES, INGRESS_PACKAGES
from manor.host.kernel.files import remove_tree
from manor.image_delivery import build_protocol
from tests.data.storage.nodes import add_stand_ins

_CACHE = Path("/var/cache/manor-tests/future/nodes")
_KEPT_S = 20 * 3600  # so each night has that day's packages
# Test nodes reach no mirror, and this machine's apt has another release.
_PACKAGES = (
    *base_image.PACKAGES,
    *INGRESS_PACKAGES,
    *CEPH_CLIENT_PACKAGES,
    *CEPH_DAEMON_PACKAGES,
    *build_protocol.PACKAGES.values(),
    "restic",
    "needrestart",
    "ntfy",
)
_HARDWARE_UNITS = ("nvmf-autoconnect", "nvmefc-boot-connections", "xfs_healer_start")  # of Ceph's dependencies
_KEEP_RBD_STAND_IN = "$nrconf{override_rc}{qr(^rbd-)} = 0;\n"  # on a real node, it is part of the kernel
# From version 258, systemd boots only with cgroup v2 in its usual place. If the host's controllers are bound to v1, the
# node mounts them elsewhere. lithos finds them there, but the limits of systemd's units have no effect.
_INIT = """#!/bin/sh -e
if [ $$ = 1 ] && [ -d /sys/fs/cgroup/unified ]; then
    mkdir /run/cgroup-v1
    mount --move /sys/fs/cgroup /run/cgroup-v1
    mount --move /run/cgroup-v1/unified /sys/fs/cgroup
    umount /run/cgroup-v1/systemd
fi
exec /usr/libexec/systemd "$@"
"""


def adapt_to_this_kernel(cluster):
    for name in cluster.names:
        disk = cluster.spec(name).disk
        init = disk / "usr/lib/systemd/systemd"
        init.rename(disk / "usr/libexec/systemd")
        init.write_text(_INIT)
        init.chmod(0o755)
        (disk / "etc/needrestart/conf.d/stand-in.conf").write_text(_KEEP_RBD_STAND_IN)
        for unit in _HARDWARE_UNITS:
            (disk / f"etc/systemd/system/{unit}.service").symlink_to("/dev/null")
    return add_stand_ins(cluster)


def unstable_tree():
    """Return today's root file system, building it if it is missing."""
    for tree in _CACHE.glob("base-*"):
        if tree.stat().st_ctime < time.time() - _KEPT_S:
            remove_tree(tree.rename(_CACHE / "base-.outdated"))
    masked = [*base_image.MASKED, "nginx.service", "ntfy.service"]
    with mock.patch.multiple(base_image, RELEASE="unstable", PACKAGES=_PACKAGES, MASKED=masked):
        tree = base_image.base_tree(_CACHE, print)
    _download_ssh_client(tree)
    return tree


def _download_ssh_client(tree):
    """Leave it in apt's cache, for `manor backup enable` to install. sshd no longer depends on it."""
    stamp = tree / "var/cache/apt/downloaded"
    if stamp.exists():
        return
    for name in ("hosts", "resolv.conf"):  # each node gets its own
        shutil.copy(f"/etc/{name}", tree / "etc")
    apt = ["chroot", tree, "apt-get", "-qq"]  # the bootstrap has given it this machine's network options
    subprocess.run([*apt, "update"], check=True)
    subprocess.run([*apt, "install", "--download-only", "--no-install-recommends", "openssh-client"], check=True)
    stamp.touch()
