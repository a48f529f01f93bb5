"""Watch from the host for PostgreSQL servers that share a data directory. SQLite and uploads may be shared."""

import contextlib
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from manor.kernel import cgroups
from tests.sequences.model import Invariant, Violation

SAMPLE_EVERY_S = 0.2


@contextlib.contextmanager
def watching(nodes):
    """Raises Violation at the end, in place of any other that the second server has caused."""
    done = threading.Event()
    hierarchy = cgroups.layout().hierarchy("pids")

    def watch():
        while not done.wait(SAMPLE_EVERY_S):
            for node in nodes:
                _require_one_server(node.name, f"{hierarchy}{node.spec.cgroup}")

    with ThreadPoolExecutor(1) as pool:
        watcher = pool.submit(watch)
        try:
            yield
        finally:
            done.set()
            watcher.result()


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
            if Path(f"/proc/{pid}/comm").read_text() == "postgres\n" and os.path.exists(f"/proc/{pid}/cwd/PG_VERSION"):
                status = os.stat(f"/proc/{pid}/cwd")
                return status.st_dev, status.st_ino
    return None
