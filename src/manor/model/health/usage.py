"""The PromQL queries behind the disk, memory, CPU, clock and request checks, and their results."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final

from manor.model.ingress.outcomes import METRIC, REFUSALS_METRIC

_WRITABLE: Final = 'node_filesystem_readonly{fstype!~"tmpfs|ramfs"} == 0'
# As in df, reserved blocks are neither used nor available.
_USED_BYTES: Final = "(node_filesystem_size_bytes - node_filesystem_free_bytes)"
_REQUESTS: Final = f'{METRIC}{{sandbox=""}}'
EARLIER_OFFSET_S: Final = 30

QUERIES: Final = {
    "disk": f"({_USED_BYTES} / ({_USED_BYTES} + node_filesystem_avail_bytes)) and {_WRITABLE}",
    "inodes": f"(1 - node_filesystem_files_free / node_filesystem_files) and {_WRITABLE}",
    "memory": "1 - node_memory_MemAvailable_bytes / node_memory_MemTotal_bytes",
    "cpu": 'sum by (instance) (rate(node_cpu_seconds_total{mode!~"idle|iowait"}[5m]))'
    ' / count by (instance) (node_cpu_seconds_total{mode="idle"})',
    "clock": "node_time_seconds",
    "latest_requests": f"sum by (role, daemon, outcome) (increase({_REQUESTS}[15s]))",
    "sparse_requests": f"sum by (role, daemon, outcome) (increase({_REQUESTS}[3m]))",
    "sparse_refusals": f'sum by (role, daemon) (increase({REFUSALS_METRIC}{{sandbox=""}}[3m]))',
    "earlier_requests": f"sum by (role, daemon, outcome) (increase({_REQUESTS}[1m] offset {EARLIER_OFFSET_S}s))",
}


@dataclass(frozen=True, slots=True, order=True)
class Reading:
    value: float
    node: str  # cantal's name for it
    mountpoint: str = ""
    labels: Mapping[str, str] = field(default_factory=dict, compare=False)


@dataclass(slots=True)
class Usage:
    """The results of QUERIES at one moment."""

    at: int = 0
    readings: dict[str, list[Reading]] = field(default_factory=dict)
    missing: set[str] = field(default_factory=set)  # nodes whose cantal did not respond
    error: str | None = None  # why a query failed altogether

    def add(self, query: str, samples: Iterable[tuple[Mapping[str, str], float]], missing: Iterable[str]) -> None:
        self.readings[query] = [
            Reading(value, labels.get("instance", ""), labels.get("mountpoint", ""), labels)
            for labels, value in samples
            if math.isfinite(value)
        ]
        self.missing.update(missing)
