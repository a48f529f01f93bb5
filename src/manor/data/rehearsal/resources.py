"""Tell whether a rehearsal fits on this node beside production: before it starts, and while it runs."""

from __future__ import annotations

import contextlib
import re
import shutil
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from manor.config.display import format_size
from manor.config.errors import ManorError
from manor.host.kernel import cgroups
from manor.host.lithos_files.state import RecordStore
from manor.lithos.instance.host import Host
from manor.model.names import service_of_instance
from manor.model.volumes.space import available_bytes, is_nearly_full

# This much is assumed for a container that is unlike any on this node.
UNKNOWN_MEMORY_BYTES: Final = 128 << 20
# A rehearsal starts only if this much memory stays available, and is ended when half of that is left.
MEMORY_RESERVE_BYTES: Final = 128 << 20


class Resources(NamedTuple):
    disk_bytes: int
    memory_bytes: int


def require_resources(needed: Resources, available: Resources, directory: Path) -> None:
    """Raise ManorError unless the rehearsal fits."""
    if needed.disk_bytes > available.disk_bytes:
        sizes = f"{format_size(needed.disk_bytes)} in {directory}, and {format_size(available.disk_bytes)}"
        raise ManorError(f"the copy needs {sizes} is available; free some disk space there")
    if needed.memory_bytes > available.memory_bytes:
        sizes = f"{format_size(needed.memory_bytes)} of memory, and {format_size(available.memory_bytes)}"
        raise ManorError(f"the copy needs {sizes} is available; add memory, or stop other services there")


def estimate_memory(services: Collection[str], databases: Collection[str], usage: Mapping[str, int]) -> int:
    """Return the memory for one instance of each service, and for a migration as large as the largest application."""
    sizes = {name: usage.get(name, UNKNOWN_MEMORY_BYTES) for name in services}
    applications = [size for name, size in sizes.items() if name not in databases]
    return sum(sizes.values()) + max(applications, default=UNKNOWN_MEMORY_BYTES)


def measure_available(directory: Path) -> Resources:
    disk = shutil.disk_usage(directory)
    return Resources(available_bytes(disk.free, disk.total), max(0, _available_memory() - MEMORY_RESERVE_BYTES))


def find_shortage(directory: Path) -> str:
    """Return why a running rehearsal has to end, or nothing."""
    disk = shutil.disk_usage(directory)
    if is_nearly_full(disk.free, disk.total):
        return f"the disk of {directory} has become nearly full; free some space there"
    if _available_memory() < MEMORY_RESERVE_BYTES // 2:
        return "its memory has nearly run out; add memory, or stop other services there"
    return ""


def measure_services(host: Host, project: str) -> dict[str, int]:
    """Return the memory of each service's largest instance on this node, without what the kernel can reclaim."""
    usage: dict[str, int] = {}
    for record in RecordStore(host.places.records).read_all()[0]:
        sandbox, _, service = service_of_instance(record.name).partition("/")
        if sandbox == project and record.owner == "master" and record.state == "running" and record.cgroup:
            pids = cgroups.processes(record.cgroup, recursive=True, at=host.layout)
            usage[service] = max(usage.get(service, 0), sum(map(_process_memory, pids)))
    return usage


def _process_memory(pid: int) -> int:
    # The process may have exited.
    with contextlib.suppress(OSError):
        return _sum_fields(f"/proc/{pid}/smaps_rollup", "Pss_Anon|Pss_Shmem")
    return 0


def _available_memory() -> int:
    return _sum_fields("/proc/meminfo", "MemAvailable")


def _sum_fields(file: str, names: str) -> int:
    return sum(map(int, re.findall(rf"(?m)^(?:{names}): +(\d+) kB", Path(file).read_text()))) << 10
