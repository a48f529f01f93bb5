"""Turn nginx's access log into Prometheus series."""

from __future__ import annotations

import collections
import contextlib
import fcntl
import os
import time
from collections.abc import Mapping
from typing import Final

from prometheus_client import Counter, Histogram

from manor.verwalter.ingress.access_log import AccessLog

PIPE_BYTES: Final = 2**20
BATCH_S: Final = 0.02
BUCKETS_S: Final = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60)


def count_requests(pipe: int, versions: Mapping[str, str] = {}, access_log: AccessLog | None = None) -> None:
    """Read lines `ROLE/DAEMON STATUS SECONDS` for ever. Equal lines are counted together, which keeps this cheap.

    `versions` maps `ROLE/DAEMON` to its version label, and may be updated by another thread. What follows a
    tab in a line goes to `access_log`.
    """
    name, labels = "manor_ingress_request_duration_seconds", ["role", "daemon", "version"]
    requests = Counter("manor_ingress_requests", "HTTP requests by status code.", [*labels, "code"])
    durations, rest = Histogram(name, "Duration of HTTP requests.", labels, buckets=BUCKETS_S), b""
    pause_s = 0.0
    with contextlib.suppress(OSError):  # the pause needs a pipe that does not fill meanwhile
        fcntl.fcntl(pipe, fcntl.F_SETPIPE_SZ, PIPE_BYTES)
        pause_s = BATCH_S
    while block := os.read(pipe, PIPE_BYTES):
        *lines, rest = (rest + block).split(b"\n")
        if access_log is not None:
            access_log.submit(_by_service(lines))
        for line, count in collections.Counter([line.partition(b"\t")[0] for line in lines]).items():
            with contextlib.suppress(ValueError, OSError):  # nginx would block if this thread ended
                service, code, seconds = line.decode().split()
                values = *service.split("/"), versions.get(service, "")
                requests.labels(*values, code).inc(count)
                if code != "101":  # the lifetime of a WebSocket is no latency
                    histogram = durations.labels(*values)  # `observe` takes no count
                    histogram._sum.inc(float(seconds) * count)
                    histogram._buckets[sum(float(seconds) > bound for bound in BUCKETS_S)].inc(count)
        time.sleep(pause_s)


def _by_service(lines: list[bytes]) -> dict[bytes, list[bytes]]:
    texts: dict[bytes, list[bytes]] = collections.defaultdict(list)
    for line in lines:
        head, _, text = line.partition(b"\t")
        if text:  # the workers of an older release send none
            texts[head.partition(b" ")[0]].append(text)
    return texts
