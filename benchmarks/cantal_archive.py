"""Disk, memory and query time of a full archive: two weeks of 50 services and 20 deployments a day, on one node.

It is the hard case. All services are in one project, have two instances and serve HTTP all the time, and each
deployment replaces all of them. The old segments are generated; the newest minutes are recorded from a store.
"""

from __future__ import annotations

import multiprocessing
import tempfile
import time
from collections.abc import Iterable
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path

import numpy as np

from benchmarks.measure import Row, Size, seconds
from manor.cantal.archive.archive import SEGMENT_INTERVALS, Archive
from manor.cantal.archive.metrics import ARCHIVED, ArchivedMetric
from manor.cantal.archive.rollup import RESOLUTION_MS, Rollup
from manor.cantal.fanout.cluster import ClusterResult
from manor.cantal.fanout.node import evaluate
from manor.cantal.prometheus_json import encode_result
from manor.cantal.promql.arrays import Labels, Times
from manor.cantal.promql.engine import Steps
from manor.cantal.promql.syntax import parse
from manor.cantal.store.series import Columns, SeriesTable, labels_of
from manor.cantal.store.store import Store
from manor.host.kernel.heap import trim
from manor.ingress.metrics import BUCKETS_S

DAY_MS = 86_400_000
END_MS = 20_000 * DAY_MS
RELEASE_MS = DAY_MS // 20
TICK_MS = 2_000
SERVICES = [f"service{number}" for number in range(50)]
POINTS = 240
RECORDED_MINUTES = 5
GRAPHS = {  # as on the project and node pages
    "requests": 'sum by (daemon) (rate(manor_ingress_requests_total{role="shop"}[WINDOW]))',
    "errors": 'sum by (version) (increase(manor_ingress_requests_total{role="shop",code=~"5.."}[WINDOW]))',
    "latency": "histogram_quantile(0.95, sum by (daemon, le) "
    '(rate(manor_ingress_request_duration_seconds_bucket{role="shop"}[WINDOW])))',
    "CPU": 'sum by (process) (rate(container_cpu_usage_seconds_total{sandbox="shop"}[WINDOW]))',
    "memory": 'max by (process) (max_over_time(container_memory_working_set_bytes{sandbox="shop"}[WINDOW]))',
    "a node's memory": "1 - min_over_time(node_memory_MemAvailable_bytes[WINDOW]) / node_memory_MemTotal_bytes",
}


def run(size: Size) -> Iterable[Row]:
    span_ms = 14 * DAY_MS if size is Size.FULL else DAY_MS // 4
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory)
        archive = Archive(path, _new_store(), "node")
        segment_ms = SEGMENT_INTERVALS * RESOLUTION_MS
        for start in range(END_MS - span_ms, END_MS, segment_ms):
            edges = np.arange(start, start + segment_ms + 1, RESOLUTION_MS)
            archive.append(edges, partial(_generate, edges))
        assert archive.snapshot().segments[0].start == END_MS - span_ms, "the size limit has cut the history short"
        yield Row("disk", sum(file.stat().st_blocks for file in path.iterdir()) * 512 / 1e6, "MB", at_most=200)
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as fresh:  # a heap without the generator's
            yield from fresh.submit(_measure, path, span_ms).result()


def _measure(path: Path, span_ms: int) -> list[Row]:
    store = _new_store()
    ids = Columns([series for name in ARCHIVED for series in _series(name, 0)]).ids(store.table)
    rng = np.random.default_rng(1)
    values = np.zeros(len(ids))

    def collect(minutes: int) -> None:
        for _ in range(minutes * RESOLUTION_MS // TICK_MS):
            values[:] += rng.poisson(20, len(ids))
            store.append(max(store.newest_tick, END_MS) + TICK_MS, ids, values)
            store.seal_full()

    collect(54)
    for query in GRAPHS.values():
        _graph(store, None, query, POINTS * 2 * TICK_MS)
    collect(5)  # frees the blocks that those queries cached
    before = _memory_mib("VmRSS")
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak
    archive = Archive(path, store, "node")
    archive.record()
    cpu_s = 0.0
    for _ in range(RECORDED_MINUTES):
        collect(1)
        began = time.process_time()
        archive.record()
        cpu_s += time.process_time() - began
    rows = [Row("CPU for recording", 100 * cpu_s / (RECORDED_MINUTES * 60), "% of one")]
    for name, query in GRAPHS.items():
        began = time.process_time()
        took = min(seconds(partial(_graph, store, archive, query, span_ms)) for _ in range(3))
        note = f"{(time.process_time() - began) / 3:.2f} s of CPU"
        rows.append(Row(f"two-week graph of {name}", took, "s", at_most=1, note=note))
    rows.append(Row("more resident memory, after all that", _memory_mib("VmRSS") - before, "MiB", at_most=10))
    rows.append(Row("the same at its peak", _memory_mib("VmHWM") - before, "MiB"))
    return rows


def _graph(store: Store, archive: Archive | None, query: str, span_ms: int) -> None:
    steps = Steps(store.newest_tick - span_ms, store.newest_tick, span_ms // POINTS)
    expression = parse(query.replace("WINDOW", f"{steps.step}ms"))
    result = evaluate(
        store, expression, steps, lookback=None, subquery_step=TICK_MS, check=lambda: None, archive=archive
    )
    assert result.value.present.any(axis=0).all(), f"{query} has gaps"
    encode_result(ClusterResult(result), steps, False, None, 1)


def _new_store() -> Store:
    return Store(SeriesTable(100_000), TICK_MS, 3_600_000)


def _memory_mib(field: str) -> float:
    trim()  # as the agent does every 20 s
    return int(Path("/proc/self/status").read_text().partition(f"{field}:")[2].split()[0]) / 1024


def _series(name: str, release: int) -> list[Labels]:
    routes = [{"role": "shop", "daemon": service} for service in SERVICES]
    processes = [{"sandbox": "shop", "process": f"{service}-{'ab'[release % 2]}"} for service in SERVICES]
    if name == "manor_ingress_requests_total":
        codes = ("200", "302", "404", "500")
        return [labels_of(name, route, version=f"v{release}", code=code) for route in routes for code in codes]
    if name.startswith("manor_ingress"):
        bounds = [*map(str, BUCKETS_S), "+Inf"] if name.endswith("_bucket") else [""]
        return [labels_of(name, route, le=bound) for route in routes for bound in bounds]
    if name.startswith("container_"):
        return [
            labels_of(name, process, name=f"shop:{process['process']}.{number}", image=f"app.{release:08x}")
            for process in processes
            for number in range(2)
        ]
    if name.startswith("lithos_"):
        return [labels_of(name, process) for process in processes]
    count = 0 if name.startswith("http_") else 64 if "cpu" in name else 1 if "memory" in name else 4
    return [labels_of(name, device=str(number)) for number in range(count)]


def _generate(edges: Times, metric: ArchivedMetric) -> Rollup:
    rng = np.random.default_rng(edges.item(0))
    releases = edges[:-1] // RELEASE_MS
    lifetimes: dict[Labels, np.ndarray] = {}
    for release in sorted(set(releases.tolist())):
        serving = releases == release
        for series in _series(metric.name, release):
            lifetimes[series] = lifetimes.get(series, False) | serving
    present = np.array([*lifetimes.values()], bool).reshape(-1, len(releases))
    if "bytes" in metric.name:
        summary = rng.integers(20_000, 30_000, present.shape) * 4096.0
    elif metric.name.endswith(("seconds_total", "_sum")):
        summary = rng.uniform(0, 10, present.shape).round(6)
    else:
        summary = rng.poisson(0.01 if metric.name.startswith("lithos_") else 600, present.shape).astype(float)
    last = summary.cumsum(axis=1).round(6) if metric.is_counter else summary
    return Rollup([*lifetimes], np.where(present, last, np.nan), np.where(present, summary, np.nan))
