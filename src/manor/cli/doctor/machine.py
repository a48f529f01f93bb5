"""Checks of the local machine: kernel, bubblewrap, user namespaces, cgroups, programs, identity."""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final

from manor.cli.doctor.firewall import firewall
from manor.cli.doctor.resource_limits import check_cgroups
from manor.cli.doctor.self_test import check_this_node
from manor.config.findings import Finding, Severity
from manor.host.container.requirements import KERNEL_LEAST, bubblewrap_problem
from manor.host.kernel.process import kernel_version
from manor.host.lithos_files.master_config import DEFAULT_MASTER_CONFIG

KERNEL_FOR_WRITABLE_ROOT: Final = (5, 19)  # overlayfs on id-mapped layers


def kernel() -> Iterator[Finding]:
    release = os.uname().release
    numbers = kernel_version()
    if numbers < KERNEL_LEAST:
        yield Finding(Severity.ERROR, release, "kernel", "upgrade to Linux 5.12 or newer")
    elif numbers < KERNEL_FOR_WRITABLE_ROOT:
        yield Finding(Severity.WARNING, release, "kernel", "OCI images with a writable root need Linux 5.19 or newer")
    else:
        yield Finding(Severity.PASSED, release, "kernel")


def launcher() -> Iterator[Finding]:
    from manor.host.container.launch import BWRAP, INIT

    yield _check_bubblewrap(BWRAP)
    if os.access(INIT, os.X_OK):
        yield Finding(Severity.PASSED, INIT, "manor-init")
    else:
        yield Finding(Severity.ERROR, f"{INIT} is missing", "manor-init", "reinstall manor")


def _check_bubblewrap(path: str) -> Finding:
    problem = bubblewrap_problem(path)
    return Finding(Severity.ERROR if problem else Severity.PASSED, problem or path, "bubblewrap")


def id_maps() -> Iterator[Finding]:
    if os.geteuid() == 0:
        yield Finding(Severity.PASSED, "not needed for root", "id maps")
        return
    from manor.vagga.errors import PreparationError
    from manor.vagga.id_ranges import maps_for

    missing = [program for program in ("newuidmap", "newgidmap") if shutil.which(program) is None]
    if missing:
        yield Finding(Severity.ERROR, f"{' and '.join(missing)} not found", "id maps", "`apt install uidmap`")
        return
    try:
        maps_for(["0-65535"], ["0-65535"])
    except PreparationError as error:
        yield Finding(Severity.ERROR, str(error), "id maps")
        return
    yield Finding(Severity.PASSED, "newuidmap, newgidmap and enough subordinate ids", "id maps")


def overlay() -> Iterator[Finding]:
    known = {line.split()[-1] for line in Path("/proc/filesystems").read_text().splitlines() if line.strip()}
    modules = Path("/lib/modules", os.uname().release, "kernel/fs/overlayfs")  # loaded at the first mount
    if "overlay" in known or any(modules.glob("overlay.ko*")):
        yield Finding(Severity.PASSED, "supported", "overlayfs")
    else:
        yield Finding(Severity.WARNING, "not available", "overlayfs", "image layers need it: `modprobe overlay`")


def programs() -> Iterator[Finding]:
    for program, package, use in (("rsync", "rsync", "`manor push`"), ("ssh", "openssh-client", "`manor push`")):
        path = shutil.which(program)
        if path is not None:
            yield Finding(Severity.PASSED, path, program)
        else:
            yield Finding(Severity.WARNING, "not found", program, f"{use} needs it: `apt install {package}`")


def client() -> Iterator[Finding]:
    """Check for `ssh`, which is all that a computer without Linux needs."""
    path = shutil.which("ssh")
    yield (
        Finding(Severity.PASSED, path, "ssh")
        if path
        else Finding(Severity.ERROR, "not found", "ssh", "install OpenSSH")
    )
    yield Finding(Severity.WARNING, "not Linux; `manor up`, `manor demo` and `vagga` do not run here", "containers")


def machine_id() -> Iterator[Finding]:
    path = Path("/etc/machine-id")
    try:
        good = re.fullmatch(r"[0-9a-f]{32}\n?", path.read_text()) is not None
    except OSError as error:
        yield Finding(
            Severity.ERROR, f"{path}: {error.strerror}", "machine id", "`systemd-machine-id-setup` creates it"
        )
        return
    if good:
        yield Finding(Severity.PASSED, str(path), "machine id")
    else:
        yield Finding(Severity.ERROR, f"{path}: is not 32 hexadecimal digits", "machine id")


def cluster_key() -> Iterator[Finding]:
    from manor.http.trust.errors import KeyFileError
    from manor.http.trust.keys import CLUSTER_KEY_FILE, ClusterKeys

    if not CLUSTER_KEY_FILE.exists():
        if DEFAULT_MASTER_CONFIG.exists():
            yield Finding(Severity.WARNING, f"no {CLUSTER_KEY_FILE}", "cluster key", "`manor setup` creates it")
        else:
            yield Finding(Severity.PASSED, "not needed, because this machine is not a node", "cluster key")
        return
    if not os.access(CLUSTER_KEY_FILE, os.R_OK):
        yield Finding(Severity.PASSED, f"{CLUSTER_KEY_FILE} (not readable by this user, as intended)", "cluster key")
        return
    try:
        ClusterKeys.read()
    except KeyFileError as error:
        yield Finding(Severity.ERROR, str(error), "cluster key")
    else:
        yield Finding(Severity.PASSED, str(CLUSTER_KEY_FILE), "cluster key")


CHECKS: Final[tuple[Callable[[], Iterator[Finding]], ...]] = (
    kernel,
    launcher,
    id_maps,
    overlay,
    check_cgroups,
    programs,
    machine_id,
    cluster_key,
    firewall,
    check_this_node,
)
