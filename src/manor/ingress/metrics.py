"""Turn nginx's access log into Prometheus series."""

from __future__ import annotations

import bisect
import collections
import contextlib
import fcntl
import functools
import itertools
import os
import select
import threading
import time
from collections.abc import Container, Iterator, Mapping, Sequence
from typing import Final

from manor.ingress.access_log import AccessLog, Batch
from manor.ingress.probes import POLL_INTERVAL_S, Prober
from manor.model.ingress.failures import FailureCounts
from manor.model.ingress.hangs import HUNG, STALLED
from manor.model.ingress.log_lines import sample_requests
from manor.model.ingress.outcomes import METRIC, OUTCOMES, REFUSALS_METRIC, OutcomeCounter, count_refusals

PIPE_BYTES: Final = 2**20
BATCH_S: Final = 0.02
BATCH_S_MAX: Final = 0.1
BUCKETS_S: Final = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60)


class FailureCounter:
    """Counts the requests that the ingress itself has failed. `counts` is replaced, so any thread may read it."""

    def __init__(self) -> None:
        self.counts: FailureCounts = {}
        self._lock = threading.Lock()

    def add(self, service: str, cause: str, count: int) -> None:
        with self._lock:
            causes = self.counts.get(service, {})
            self.counts = self.counts | {service: causes | {cause: causes.get(cause, 0) + count}}

    def keep_only(self, services: Container[str]) -> None:
        with self._lock:
            self.counts = {service: causes for service, causes in self.counts.items() if service in services}


def count_requests(
    pipe: int,
    versions: Mapping[str, str] = {},
    access_log: AccessLog | None = None,
    in_maintenance: Container[str] = (),
    failures: FailureCounter | None = None,
    prober: Prober | None = None,
) -> None:
    """Read lines `ROLE/DAEMON STATUS[:CAUSE] SECONDS` for ever. Equal lines are counted together, for speed.

    `versions` maps `ROLE/DAEMON` to its version label, and may be updated by another thread. What follows a
    tab in a line goes to `access_log`. The requests of services that are `in_maintenance` have no outcome.
    A line with a cause is added to `failures`. The hangs that `prober` finds are counted as outcomes.
    """
    pause_s = 0.0
    with contextlib.suppress(OSError):  # the pause needs a pipe that does not fill meanwhile
        fcntl.fcntl(pipe, fcntl.F_SETPIPE_SZ, PIPE_BYTES)
        pause_s = BATCH_S
    prober = prober or Prober()
    events = _read_and_probe(pipe, prober)
    # Many nodes never get an HTTP request, and then do without the library.
    first_event = list(itertools.islice(events, 1))
    from manor.host.kernel.prometheus import Counter, Histogram

    name, labels = "manor_ingress_request_duration_seconds", ["role", "daemon", "version"]
    request_counter = functools.partial(Counter, "manor_ingress_requests", "HTTP requests by status code.")
    requests = request_counter([*labels, "code"])
    planned = request_counter([*labels, "code", "maintenance"], registry=None)  # the same metric, with another label
    durations, rest = Histogram(name, "Duration of HTTP requests.", labels, buckets=BUCKETS_S), b""
    counter_of, histogram_of = functools.cache(requests.labels), functools.cache(durations.labels)
    outcomes = Counter(METRIC, "HTTP requests outside maintenance, by outcome.", ["role", "daemon", "outcome"])
    outcome_of = functools.cache(outcomes.labels)
    refusals = Counter(REFUSALS_METRIC, "4xx responses outside maintenance.", ["role", "daemon"])
    refusals_of = functools.cache(refusals.labels)
    outcome_counter = OutcomeCounter()
    for block, hangs in itertools.chain(first_event, events):
        heads, texts, rest = _split_lines(rest + block)
        counts, batch = _group_lines(heads, texts)
        by_outcome = outcome_counter.count(heads, texts, versions, time.monotonic(), in_maintenance)
        by_outcome.update(hangs)
        refused = count_refusals(counts)
        prober.record(sample_requests(heads, texts), time.monotonic())
        for service in {service for service, _ in by_outcome if service not in in_maintenance}:
            with contextlib.suppress(ValueError, OSError):
                # All series start together, because `increase` misses the first sample of each.
                refusals_of(*service.split("/")).inc(refused[service])
                for outcome in (*OUTCOMES, HUNG, STALLED):
                    outcome_of(*service.split("/"), outcome).inc(by_outcome[service, outcome])
        if access_log is not None:
            access_log.submit(batch)
        for line, count in counts.items():
            with contextlib.suppress(ValueError, OSError):  # nginx would block if this thread ended
                service, status, seconds = line.decode().split()[:3]
                code, _, cause = status.partition(":")
                if cause and failures is not None:
                    failures.add(service, cause, count)
                values = *service.split("/"), versions.get(service, "")
                if code == "503" and service in in_maintenance:
                    planned.labels(*values, code, "true").inc(count)
                else:
                    counter_of(*values, code).inc(count)
                if code != "101":  # the lifetime of a WebSocket is no latency
                    histogram = histogram_of(*values)  # `observe` takes no count
                    histogram._sum.inc(float(seconds) * count)
                    histogram._buckets[bisect.bisect_left(BUCKETS_S, float(seconds))].inc(count)
        if pause_s and block:  # much of the cost is per batch, so wait for a third of the pipe to fill
            pause_s = max(BATCH_S, min(BATCH_S_MAX, pause_s * PIPE_BYTES / 3 / len(block)))
        time.sleep(pause_s)


def _read_and_probe(pipe: int, prober: Prober) -> Iterator[tuple[bytes, list[tuple[str, str]]]]:
    """Yield new log text and the outcomes of probes, whenever there is either, until the pipe is closed."""
    while True:
        readable, _, _ = select.select([pipe], [], [], POLL_INTERVAL_S)
        block = os.read(pipe, PIPE_BYTES) if readable else b""
        if readable and not block:
            return
        hangs = prober.poll(time.monotonic())
        if block or hangs:
            yield block, hangs


def _split_lines(block: bytes) -> tuple[list[bytes], list[bytes], bytes]:
    end = block.rfind(b"\n") + 1
    lines = block[:end]
    fields = lines.replace(b"\t", b"\n").split(b"\n")[:-1]  # nginx escapes both within a text
    if len(fields) != 2 * lines.count(b"\n"):  # the workers of an older release send no text
        fields = [field for line in lines.splitlines() for field in line.partition(b"\t")[::2]]
    return fields[::2], fields[1::2], block[end:]


def _group_lines(heads: Sequence[bytes], texts: Sequence[bytes]) -> tuple[Mapping[bytes, int], Batch]:
    counts = collections.Counter(heads)
    by_service: dict[bytes, list[bytes]] = {}
    texts_of = {head: by_service.setdefault(head.partition(b" ")[0], []) for head in counts}
    for head, text in zip(heads, texts, strict=True):
        if text:
            texts_of[head].append(text)
    return counts, {service: found for service, found in by_service.items() if found}
