"""`NAME.statsd.yaml`: receive StatsD and DogStatsD over UDP.

Lines are `NAME:VALUE|TYPE[|@RATE][|#tag:value,...]`. Timers become classic histograms, because buckets can be
aggregated across nodes and quantiles cannot.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import re
import threading
import time
from bisect import bisect_left
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from typing import Annotated, Final

import msgspec

from manor.cantal.exposition import exported, format_float
from manor.cantal.integrations.integration import ExtraLabels, Inbox
from manor.cantal.promql.arrays import Labels
from manor.cantal.store.series import Metadata, labels_of
from manor.config.units import Duration, Range

BUCKETS: Final = (  # as prometheus_client has them
    0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1.0, 2.5, 5.0, 7.5, 10.0, float("inf")
)  # fmt: skip

LISTEN_AGAIN_S: Final = 1.0
NAME_AND_TAGS_MAX: Final = 4096  # characters; they are kept for each series
MAGNITUDE_MAX: Final = 1e100  # of a value and of 1 / rate, so that no sum ever overflows

log = logging.getLogger(__name__)

# DogStatsD's timestamp (`T`) and named fields (`c:`, `e:`, `card:`) are accepted and ignored.
_LINE = re.compile(r"([^:|]+):([^|]+)\|(c|g|ms|h|d)((?:\|(?:[@#]|T\d|[a-z]+:)[^|]*)*)")


class StatsdConfig(msgspec.Struct, frozen=True, kw_only=True):
    host: str = "127.0.0.1"
    port: Annotated[int, Range(1, 65_535)] = 8125
    job: str | None = None
    labels: ExtraLabels = msgspec.field(default_factory=dict)
    max_series: Annotated[int, Range(1, 1_000_000)] = 5000
    expire: Annotated[Duration, Range(1, 86_400)] = 600.0


class BadLine(ValueError):
    """A malformed StatsD line."""


@dataclass(slots=True)
class Metric:
    """One name with its labels."""

    kind: str  # counter, gauge, histogram
    seen_at: float
    value: float = 0.0
    counts: list[float] = field(default_factory=list)  # of each bucket

    def take(self, value: float, times: float, *, relative: bool) -> None:
        if self.kind == "counter":
            self.value += value * times
        elif self.kind == "gauge":
            self.value = self.value + value if relative else value
        else:
            self.value += value * times
            self.counts[bisect_left(BUCKETS, value)] += times


class Statsd(asyncio.DatagramProtocol):
    """The UDP listener. Malformed lines are counted and dropped."""

    def __init__(self, name: str, config: StatsdConfig) -> None:
        self.inbox = Inbox(refresh=lambda: self.publish(time.monotonic()))
        self._lock = threading.Lock()  # the event loop updates the metrics, and the scan thread reads them
        self._series: set[Labels] = set()
        self.bad_lines = 0
        self._config = config
        self._labels = {**config.labels, "job": config.job or name}
        self._metrics: dict[tuple[str, Labels], Metric] = {}

    def datagram_received(self, data: bytes, _address: object) -> None:
        for line in data.decode("utf-8", "replace").splitlines():
            if not line or line.startswith(("_e{", "_sc|")):  # DogStatsD events and service checks are not metrics
                continue
            try:
                with self._lock:
                    self.take(line, time.monotonic())
            except ValueError:
                self.bad_lines += 1

    def take(self, line: str, now: float) -> None:
        """Parse and apply one line. Raises ValueError."""
        found = _LINE.fullmatch(line.strip())
        if found is None:
            raise BadLine(line)
        name, values, type_, rest = found.groups()
        if len(name) + len(rest) > NAME_AND_TAGS_MAX:
            raise BadLine(line)
        parts = rest.split("|")[1:]
        rate = next((float(part[1:]) for part in parts if part.startswith("@")), 1.0)
        numbers = [(float(text) / (1000 if type_ == "ms" else 1), text[0] in "+-") for text in values.split(":")]
        if not 1 / MAGNITUDE_MAX <= rate <= 1 or not all(abs(value) <= MAGNITUDE_MAX for value, _ in numbers):
            raise BadLine(line)
        pairs = [tag.partition(":") for part in parts if part.startswith("#") for tag in part[1:].split(",") if tag]
        kind = {"c": "counter", "g": "gauge"}.get(type_, "histogram")
        reserved = (*self._labels, "instance", "__name__", *["le"] * (kind == "histogram"))
        tags = exported({_valid_name(label): text for label, _, text in pairs if label}, reserved)
        metric = self._metric(kind, labels_of(_valid_name(name), {**tags, **self._labels}), now)
        if metric is not None:
            for value, relative in numbers:
                metric.take(value, 1 / rate, relative=relative)

    def _metric(self, kind: str, labels: Labels, now: float) -> Metric | None:
        metric = self._metrics.get((kind, labels))
        if metric is None:
            if len(self._series) + _series_count(kind) > self._config.max_series:
                return None
            metric = Metric(kind, now, counts=[0.0] * len(BUCKETS))
            series = [one for one, _ in _samples(labels, metric)]
            if not self._series.isdisjoint(series):
                raise BadLine("a metric of another type has this series")
            self._series.update(series)
            self._metrics[kind, labels] = metric
        metric.seen_at = now
        return metric

    async def run(self, interval_s: float) -> None:
        """Listen until cancelled. Each scan reads the current values itself."""
        try:
            with contextlib.closing(await self._listening()):
                await asyncio.Event().wait()
        finally:
            self.inbox.end()

    async def _listening(self) -> asyncio.DatagramTransport:
        """Bind with retries: after a reload the previous listener may still hold the port."""
        loop, place = asyncio.get_running_loop(), (self._config.host, self._config.port)
        for tries in itertools.count():
            try:
                return (await loop.create_datagram_endpoint(lambda: self, local_addr=place))[0]
            except OSError as error:
                if tries == 1:
                    log.warning("statsd.cannot_listen host=%s port=%d reason=%s: trying again", *place, error)
            await asyncio.sleep(LISTEN_AGAIN_S)
        raise AssertionError

    def publish(self, now: float) -> None:
        oldest = now - self._config.expire
        with self._lock:
            for kind, labels in [key for key, metric in self._metrics.items() if metric.seen_at < oldest]:
                self._series -= {one for one, _ in _samples(labels, self._metrics.pop((kind, labels)))}
            metrics = {key: replace(metric, counts=metric.counts.copy()) for key, metric in self._metrics.items()}
        found = [sample for (_, labels), metric in metrics.items() for sample in _samples(labels, metric)]
        meanings = {dict(labels)["__name__"]: Metadata(kind) for kind, labels in metrics}
        self.inbox.put([labels for labels, _ in found], [value for _, value in found], meanings)


def _valid_name(text: str) -> str:
    name = re.sub(r"[^a-zA-Z0-9_]", "_", text)
    return f"_{name}" if name[0].isdigit() else name


def _series_count(kind: str) -> int:
    return len(BUCKETS) + 2 if kind == "histogram" else 1


def _samples(labels: Labels, metric: Metric) -> Iterable[tuple[Labels, float]]:
    if metric.kind != "histogram":
        yield labels, metric.value
        return
    pairs = dict(labels)
    name = pairs.pop("__name__")
    upto = 0.0
    for bound, count in zip(BUCKETS, metric.counts, strict=True):
        upto += count
        yield labels_of(f"{name}_bucket", pairs, le=format_float(bound)), upto
    yield labels_of(f"{name}_sum", pairs), metric.value
    yield labels_of(f"{name}_count", pairs), upto
