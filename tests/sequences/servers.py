"""Watch from the host for PostgreSQL servers that share a data directory. SQLite and uploads may be shared."""

import contextlib
import os
from pathlib import Path

from manor.host.kernel import cgroups
from tests.sequences.invariants import sampling
from tests.sequences.model import Invariant, Violation


def watching(nodes):
    hierarchy = cgroups.layout().hierarchy("pids")

    def check():
        for node in nodes:
            _require_one_server(node.name, f"{hierarchy}{node.spec.cgroup}")

    return sampling(check)


def _require_one_server(node, root):
    servers = {}  # data directory -> cgroup
    for cgroup, _, _ in os.walk(root):
        directory = _data_directory(cgroup) if ".scope" in cgroup else None
        if directory is None:
            continue
        first = servers.setdefault(directory, cgroup)
        if first != cgroup and _data_directory(first) == directory:  # the first may have exited meanwhile
            names = f"{os.path.basename(first)} and {os.path.basename(cgroup)}"
            raise Violation((Invariant.ONE_SERVER, f"{names} ran on one directory of {node}"))


def _data_directory(cgroup):
    """Return the device and inode of the directory in which a container's PostgreSQL works, if it runs one."""
    with contextlib.suppress(OSError):
        for pid in Path(cgroup, "cgroup.procs").read_text().split():
            if "postgres" in Path(f"/proc/{pid}/comm").read_text() and os.path.exists(f"/proc/{pid}/cwd/PG_VERSION"):
                status = os.stat(f"/proc/{pid}/cwd")
                return status.st_dev, status.st_ino
    return None
