"""Nodes that can run replicated storage: real Ceph daemons, with stand-ins for what the host's kernel may lack."""

import contextlib
import os
import stat
import subprocess
from pathlib import Path
from unittest import mock

from manor.cli.demo import base_image
from manor.cli.demo.base_image import base_tree
from manor.cli.demo.main import CACHE
from manor.deploy.provision.packages import CEPH_CLIENT_PACKAGES, CEPH_DAEMON_PACKAGES, INGRESS_PACKAGES, install_ceph
from tests.cli.demo.machines import machines
from tests.cli.demo.snapshot import derived_tree, installed_tree

_STAND_INS = {
    "bin/rbd": Path(__file__).with_name("rbd_stand_in.py").read_text(),
    "sbin/modprobe": '#!/bin/sh\n[ "$*" = "--dry-run rbd" ] || exec /sbin/modprobe "$@"\n',
    # Growing a mounted file system needs CAP_SYS_RESOURCE, which a CI machine may lack. The VM tests cover that.
    "sbin/e2fsck": '#!/bin/sh\n/sbin/e2fsck "$@"\nstatus=$?\n[ $status -gt 2 ] || resize2fs -f "$2"\nexit $status\n',
}


def add_stand_ins(cluster):
    for name in cluster.names:
        for path, text in _STAND_INS.items():
            program = cluster.spec(name).disk / "usr/local" / path
            program.write_text(text)
            program.chmod(0o755)
    return cluster


def debian_13_tree():
    """It has Ceph from the start, because only this machine's release can be installed later."""
    packages = (*base_image.PACKAGES, *CEPH_CLIENT_PACKAGES, *CEPH_DAEMON_PACKAGES, *INGRESS_PACKAGES, "restic")
    masked = [*base_image.MASKED, "nginx.service"]
    with mock.patch.multiple(base_image, RELEASE="trixie", PACKAGES=packages, MASKED=masked):
        return base_tree(Path("/var/cache/manor-tests/ceph-13"), lambda line: None)


def ceph_tree():
    if os.environ.get("MANOR_STORAGE_DEBIAN") == "13":
        return debian_13_tree()

    def install(remote, display):
        install_ceph(remote, display, with_daemons=True)

    base = base_tree(CACHE, lambda line: None)
    return installed_tree(derived_tree(f"{base.name}-ceph", base, install))


def storage_machines(count, backups):
    """All nodes have the same directory at /backups."""
    (backups / "shared").mkdir(parents=True)
    for number in range(1, count + 1):
        (backups / f"node{number}").symlink_to("shared")
    return machines(count, base=ceph_tree(), kept={"/backups": backups}, prepare=add_stand_ins)


@contextlib.contextmanager
def loop_device(file, size):
    """An empty block device, which goes away with its last user."""
    with open(file, "wb") as created:
        created.truncate(size)
    device = Path(subprocess.check_output(["losetup", "--find", "--show", file], text=True).strip())
    with open(device, "rb"):
        subprocess.run(["losetup", "--detach", device], check=True)
        file.unlink()
        yield device


def plug_in(cluster, name, device, path):
    """Also for later boots, at which a node gets a new /dev."""
    number = device.stat().st_rdev
    with open(cluster.file(name, "/etc/tmpfiles.d/disks.conf"), "a") as rules:
        rules.write(f"b {path} 0600 root root - {os.major(number)}:{os.minor(number)}\n")
    os.mknod(cluster.file(name, path), stat.S_IFBLK | 0o600, number)
