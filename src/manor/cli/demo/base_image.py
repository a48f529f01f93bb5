"""The base image of demo nodes: a minimal Debian with systemd and sshd, built once by mmdebstrap."""

from __future__ import annotations

import fcntl
import os
import platform
import subprocess
from collections.abc import Callable
from hashlib import blake2b
from pathlib import Path
from typing import Final

from manor.config.errors import ManorError
from manor.host.kernel.files import remove_tree
from manor.vagga.steps.packages import host_apt_options

# This machine's release: nodes have no package mirror and get missing dependencies through the local apt.
RELEASE: Final = platform.freedesktop_os_release().get("VERSION_CODENAME", "bookworm")
PACKAGES: Final = (
    "systemd", "systemd-sysv", "dbus", "libpam-systemd", "openssh-server", "iproute2", "iputils-ping", "procps",
    "ca-certificates", "python3", "bubblewrap", "libseccomp2", "nftables", "rsync", "sudo", "passwd",
)  # fmt: skip
LEFT_OUT: Final = ("/usr/share/doc/*", "/usr/share/man/*", "/usr/share/locale/*")
BUILD_TIMEOUT_S: Final = 900.0
LINE_CHARACTERS_MAX: Final = 200

# Units that would change the host, whose kernel a node shares, and those that only slow down booting.
MASKED: Final = """
    systemd-sysctl.service systemd-modules-load.service systemd-udevd.service systemd-udevd-control.socket
    systemd-udevd-kernel.socket systemd-udev-trigger.service systemd-timesyncd.service systemd-pstore.service
    systemd-binfmt.service proc-sys-fs-binfmt_misc.automount proc-sys-fs-binfmt_misc.mount systemd-random-seed.service
    systemd-hwdb-update.service sys-kernel-debug.mount sys-kernel-tracing.mount sys-kernel-config.mount
    sys-fs-fuse-connections.mount dev-hugepages.mount dev-mqueue.mount fstrim.timer e2scrub_all.timer
    e2scrub_reap.service apt-daily.timer apt-daily-upgrade.timer getty.target console-getty.service
""".split()  # noqa: SIM905 (thirty names read better as words)


class BaseImageFailed(ManorError):
    """mmdebstrap failed."""


def base_tree(cache: Path, report: Callable[[str], None]) -> Path:
    """Return the cached base image, building it under a lock if it is missing."""
    recipe = repr((RELEASE, PACKAGES, LEFT_OUT, MASKED))
    final = cache / f"base-{blake2b(recipe.encode(), digest_size=6).hexdigest()}"
    cache.mkdir(parents=True, exist_ok=True)
    with open(cache / "base.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not final.exists():
            report(f"building the nodes' base image ({RELEASE}); it will be cached")
            for stale in cache.glob("base-*"):
                remove_tree(stale)
            unfinished = cache / "base-.unfinished"
            _bootstrap(unfinished, report)
            _prepare(unfinished)
            os.rename(unfinished, final)
    return final


def _bootstrap(target: Path, report: Callable[[str], None]) -> None:
    options = [f"--aptopt={line}" for line in (*host_apt_options(), 'Acquire::Languages "none";')]
    options += [f"--dpkgopt=path-exclude={pattern}" for pattern in LEFT_OUT]
    command = [
        "mmdebstrap", "--mode=root", "--variant=minbase", "--format=directory", f"--include={','.join(PACKAGES)}",
        "--dpkgopt=force-unsafe-io", *options, RELEASE, str(target),
    ]  # fmt: skip
    with subprocess.Popen(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace"
    ) as running:
        assert running.stdout is not None
        last = ""
        for line in running.stdout:
            last = line.strip()[:LINE_CHARACTERS_MAX] or last
            report(last)
        if running.wait(BUILD_TIMEOUT_S) != 0:
            remove_tree(target)
            raise BaseImageFailed(f"cannot build the nodes' base image: {last}")


def _prepare(root: Path) -> None:
    """Remove per-machine identity, and mask the units that would affect the host."""
    for key in (root / "etc/ssh").glob("ssh_host_*"):
        key.unlink()
    for file in ("etc/machine-id", "etc/hostname", "etc/resolv.conf"):
        (root / file).unlink(missing_ok=True)
    for unit in MASKED:
        link = root / "etc/systemd/system" / unit
        link.unlink(missing_ok=True)
        link.symlink_to("/dev/null")
