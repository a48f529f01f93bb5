"""The worker's sandbox: the node's programs, one project's cache, and ids that own nothing else.

bubblewrap is not used, because it covers parts of /proc, and vagga's own containers could then not mount theirs.
"""

from __future__ import annotations

import os
import stat
import sys
from pathlib import Path
from typing import Final, NoReturn

import msgspec

from manor.deploy.node_builds.network import NAME_SERVER
from manor.host.container import seccomp
from manor.host.container.seccomp_allowlist import DEFAULT_PROFILE
from manor.host.kernel import mounts, namespaces, process

FIRST_ID: Final = 0x5000_0000  # just above lithos' default `id-pool`
ID_MAP: Final = f"0 {FIRST_ID} 65536\n"
SHARED: Final = (
    "usr", "bin", "sbin", "lib", "lib64", "etc/alternatives", "etc/ssl/certs", "etc/ld.so.cache", "etc/hosts",
    "etc/containers", "etc/os-release",
)  # fmt: skip
FILES: Final = {
    "passwd": "root:x:0:0::/disk/home:/bin/sh",
    "group": "root:x:0:",
    "resolv.conf": f"nameserver {NAME_SERVER}",
}
DEVICES: Final = {"null": (1, 3), "zero": (1, 5), "full": (1, 7), "random": (1, 8), "urandom": (1, 9), "tty": (5, 0)}
ENVIRON: Final = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "HOME": "/disk/home", "LANG": "C.UTF-8"}
PLAIN: Final = mounts.MS_NOSUID | mounts.MS_NODEV

NESTING: Final = (
    "clone", "unshare", "setns", "sethostname", "mount", "umount", "umount2", "pivot_root",
    "fsconfig", "fsmount", "fsopen", "fspick", "mount_setattr", "move_mount", "open_tree",
)  # fmt: skip


def make_device(path: Path, major: int, minor: int) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    os.mknod(path, stat.S_IFCHR, os.makedev(major, minor))
    path.chmod(0o666)


def become_worker(root: Path, network: int, users: int) -> NoReturn:
    """Run as the first process of a PID namespace. `root` is a tmpfs with the cache mounted at `disk`."""
    syscall_filter = compiled_filter()
    namespaces.enter(network, namespaces.NEWNET)
    namespaces.unshare(namespaces.NEWNS | namespaces.NEWIPC | namespaces.NEWUTS)
    _populate(root)
    mounts.pivot_root(root)
    namespaces.enter(users, namespaces.NEWUSER)
    os.setgroups([])
    os.setresgid(0, 0, 0)
    os.setresuid(0, 0, 0)
    os.closerange(3, 1024)
    process.set_seccomp_filter(syscall_filter)
    os.execve(sys.executable, [sys.executable, "-Im", "manor.deploy.node_builds.worker"], ENVIRON)


def _resolver_options(file: Path) -> list[str]:
    """Return the `options` lines of a resolv.conf, such as `edns0`. They suit the name server that a build reaches."""
    lines = file.read_text(errors="replace").splitlines() if file.exists() else []
    return [f"{line}\n" for line in lines if line.startswith("options")]


def _populate(root: Path) -> None:
    """Fill the sandbox's root. Its own file systems come first, so that they cover no shared path."""
    for name, kind, flags, options in (
        ("proc", "proc", PLAIN | mounts.MS_NOEXEC, ""),
        ("sys", "sysfs", PLAIN | mounts.MS_NOEXEC | mounts.MS_RDONLY, ""),
        *((name, "tmpfs", PLAIN, "mode=1777") for name in ("tmp", "run", "dev/shm")),
    ):
        (root / name).mkdir(parents=True)
        mounts.mount(kind, root / name, kind, flags, options)
    for name in SHARED:
        source, target = Path("/", name), root / name
        target.parent.mkdir(parents=True, exist_ok=True)
        if source.exists():
            target.mkdir() if source.is_dir() else target.touch()
            mounts.bind(source, target, read_only=True)
    for name, text in FILES.items():
        (root / "etc" / name).write_text(f"{text}\n")
    with open(root / "etc/resolv.conf", "a") as resolver:
        resolver.writelines(_resolver_options(Path("/etc/resolv.conf")))
    for name, numbers in DEVICES.items():
        make_device(root / "dev" / name, *numbers)
    (root / "dev/fd").symlink_to("/proc/self/fd")
    temporary = root / "var/tmp"
    if temporary.exists():  # it holds a shared path, so it cannot be on the cache's disk
        temporary.chmod(0o1777)
    else:
        temporary.parent.mkdir(exist_ok=True)
        temporary.symlink_to("/disk/tmp")


def compiled_filter() -> bytes:
    """Return the seccomp filter of containers, plus the calls that nested rootless containers need."""
    default = msgspec.convert(DEFAULT_PROFILE, seccomp.Profile)
    others = [
        msgspec.to_builtins(rule) | {"names": [name for name in rule.names or () if name not in NESTING]}
        for rule in default.syscalls
    ]
    rules = [*others, {"names": NESTING, "action": "SCMP_ACT_ALLOW"}]
    return seccomp.compiled(msgspec.convert(DEFAULT_PROFILE | {"syscalls": rules}, seccomp.Profile))
