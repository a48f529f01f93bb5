"""Turn nginx's access log into Prometheus series."""

from __future__ import annotations

import collections
import contextlib
import os
from collections.abc import Mapping
from typing import Final

from prometheus_client import Counter, Histogram

BUCKETS_S: Final = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60)


def count_requests(pipe: int, versions: Mapping[str, str] = {}) -> None:
    """Read lines `ROLE/DAEMON STATUS SECONDS` for ever. Equal lines are counted together, which keeps this cheap.

    `versions` maps `ROLE/DAEMON` to its version label, and may be updated by another thread.
    """
    name, labels = "manor_ingress_request_duration_seconds", ["role", "daemon", "version"]
    requests = Counter("manor_ingress_requests", "HTTP requests by status code.", [*labels, "code"])
    durations, rest = Histogram(name, "Duration of HTTP requests.", labels, buckets=BUCKETS_S), b""
    while block := os.read(pipe, 2**20):
        *lines, rest = (rest + block).split(b"\n")
        for line, count in collections.Counter(lines).items():
            with contextlib.suppress(ValueError, OSError):  # nginx would block if this thread ended
                service, code, seconds = line.decode().split()
                values = *service.split("/"), versions.get(service, "")
                requests.labels(*values, code).inc(count)
                if code != "101":  # the lifetime of a WebSocket is no latency
                    histogram = durations.labels(*values)  # `observe` takes no count
                    histogram._sum.inc(float(seconds) * count)
                    histogram._buckets[sum(float(seconds) > bound for bound in BUCKETS_S)].inc(count)
