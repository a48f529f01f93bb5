"""Boot a node: `python -m manor.cli.demo.boot SPEC` prints {"pid": N}, and continues when its input is closed.

This is a separate process because it enters the node's cgroup and namespaces. Its child waits for the network to be
configured, sets up the mounts and executes systemd.
"""

from __future__ import annotations

import ctypes
import json
import os
import socket
import stat
import sys
import uuid
from pathlib import Path
from typing import Final

import msgspec

from manor.cli.demo.node import NodeSpec
from manor.host.kernel import cgroups, mounts, namespaces

SYSTEMD: Final = "/lib/systemd/systemd"
OWN: Final = (
    namespaces.NEWNS
    | namespaces.NEWUTS
    | namespaces.NEWIPC
    | namespaces.NEWNET
    | namespaces.NEWCGROUP
    | namespaces.NEWPID
)
PSEUDO: Final = mounts.MS_NOSUID | mounts.MS_NODEV | mounts.MS_NOEXEC
NODES: Final = {"null": (1, 3), "zero": (1, 5), "full": (1, 7), "random": (1, 8), "urandom": (1, 9), "tty": (5, 0)}
LINKS: Final = {"fd": "/proc/self/fd", "stdin": "fd/0", "stdout": "fd/1", "stderr": "fd/2", "ptmx": "pts/ptmx"}
# capabilities(7): SYS_MODULE, SYS_RAWIO, SYS_TIME, SYSLOG, WAKE_ALARM
DROPPED_CAPABILITIES: Final = (16, 17, 25, 34, 35)
_PR_CAPBSET_DROP: Final = 24


def main() -> int:
    spec = msgspec.json.decode(sys.argv[1], type=NodeSpec)
    hierarchies = cgroups.layout()
    try:
        cgroups.join(spec.cgroup)
        namespaces.unshare(OWN)
        ready, started = os.pipe()
        child = os.fork()
        if child == 0:
            os.close(ready)
            sys.stdin.buffer.read()  # returns when the network is configured
            become_systemd(spec, hierarchies, started)
        os.close(started)
        print(json.dumps({"pid": child}), flush=True)
        failure = os.read(ready, 4096)  # closed by the successful exec
    except OSError as error:
        failure = f"{error.filename or spec.name}: {error.strerror}".encode()
    if failure:
        print(failure.decode(errors="replace"), file=sys.stderr)
    return 1 if failure else 0


def become_systemd(spec: NodeSpec, hierarchies: cgroups.Layout, told: int) -> None:
    """Execute the node's init, or write the error to the descriptor `told` and exit. Never returns."""
    try:
        os.setsid()
        make_file_system(spec, hierarchies)
        socket.sethostname(spec.name)
        nothing = os.open("/dev/null", os.O_RDWR)
        for stream in range(3):
            os.dup2(nothing, stream)
        for number in DROPPED_CAPABILITIES:
            ctypes.CDLL(None).prctl(_PR_CAPBSET_DROP, number, 0, 0, 0)
        os.set_inheritable(told, False)
        os.closerange(3, told)
        os.closerange(told + 1, 1024)
        os.execve(SYSTEMD, [SYSTEMD], {"container": "manor", "PATH": "/usr/sbin:/usr/bin:/sbin:/bin"})
    except OSError as error:
        os.write(told, f"{error.filename or 'starting'}: {error.strerror}".encode())
    finally:
        os._exit(1)


def make_file_system(spec: NodeSpec, hierarchies: cgroups.Layout) -> None:
    mounts.make_private("/")
    root = Path(spec.directory) / "root"
    root.mkdir(exist_ok=True)
    mounts.bind(spec.disk, root, recursive=False)
    for inner, outer in spec.kept.items():
        for directory in (Path(outer), root / inner.lstrip("/")):
            directory.mkdir(parents=True, exist_ok=True)
        mounts.bind(outer, root / inner.lstrip("/"), recursive=False)
    mounts.mount("proc", root / "proc", "proc", PSEUDO)
    mounts.mount("sysfs", root / "sys", "sysfs", PSEUDO | mounts.MS_RDONLY)
    mounts.mount("run", root / "run", "tmpfs", mounts.MS_NOSUID | mounts.MS_NODEV, "mode=755")
    mounts.mount("tmp", root / "tmp", "tmpfs", mounts.MS_NOSUID | mounts.MS_NODEV, "mode=1777")
    make_devices(root / "dev")
    mount_hierarchies(hierarchies, root / "sys/fs/cgroup")
    cover_proc(root)
    mounts.pivot_root(root)


def make_devices(dev: Path) -> None:
    mounts.mount("dev", dev, "tmpfs", mounts.MS_NOSUID, "mode=755,size=1m")
    for name, numbers in NODES.items():
        os.mknod(dev / name, 0o666 | stat.S_IFCHR, os.makedev(*numbers))
        (dev / name).chmod(0o666)
    for name, target in LINKS.items():
        (dev / name).symlink_to(target)
    for name in ("pts", "shm", "mqueue"):
        (dev / name).mkdir()
    options = "newinstance,gid=5,mode=620,ptmxmode=666"
    mounts.mount("devpts", dev / "pts", "devpts", mounts.MS_NOSUID | mounts.MS_NOEXEC, options)
    mounts.mount("shm", dev / "shm", "tmpfs", mounts.MS_NOSUID | mounts.MS_NODEV, "mode=1777")
    mounts.mount("mqueue", dev / "mqueue", "mqueue", PSEUDO)


def mount_hierarchies(hierarchies: cgroups.Layout, target: Path) -> None:
    """Mount the host's cgroup hierarchies, each showing only the node's subtree."""
    if hierarchies.kind is cgroups.Kind.V2:
        mounts.mount("cgroup2", target, "cgroup2", PSEUDO)
        return
    mounts.mount("cgroup", target, "tmpfs", PSEUDO, "mode=755")
    for one in hierarchies.mounted:
        inside = target / one.path.name
        inside.mkdir()
        mounts.mount("cgroup", inside, one.fstype, PSEUDO, one.options)
    # Read-only before systemd sees it: else it leaves empty directories for joined controllers there.
    mounts.mount("none", target, "none", mounts.MS_REMOUNT | mounts.MS_BIND | mounts.MS_RDONLY | PSEUDO)


def cover_proc(root: Path) -> None:
    """Make sysctls read-only except those of the node's network, and give each boot its own boot id."""
    own = root / "run/manor"
    own.mkdir(mode=0o700)
    (own / "proc").mkdir()
    mounts.mount("proc", own / "proc", "proc", PSEUDO)
    mounts.bind(root / "proc/sys", root / "proc/sys", read_only=True)
    mounts.bind(own / "proc/sys/net", root / "proc/sys/net")
    if (root / "proc/sysrq-trigger").exists():
        mounts.bind(root / "proc/sysrq-trigger", root / "proc/sysrq-trigger", read_only=True)
    (own / "boot_id").write_text(f"{uuid.uuid4()}\n")
    mounts.bind(own / "boot_id", root / "proc/sys/kernel/random/boot_id", read_only=True)


if __name__ == "__main__":
    sys.exit(main())
