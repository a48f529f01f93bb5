"""Query latency over an hour of data, compared with a Prometheus that holds the same samples.

1,000 counters have a sample every two seconds. Prometheus is backfilled with `promtool`, and the agent loads its
storage directory. Both are queried over HTTP, alternately. The last rows never repeat a request, like a graph
that is refreshed: each window ends one second earlier than the previous one.
"""

from __future__ import annotations

import itertools
import tempfile
import time
import urllib.parse
import urllib.request
from collections.abc import Iterable, Iterator
from functools import partial
from pathlib import Path

import numpy as np

from benchmarks import children
from benchmarks.measure import Row, Size, cpu_s, find_peer, in_turn, seconds
from benchmarks.ports import free_ports
from manor.cantal.store.directory import StorageDirectory
from manor.cantal.store.series import Columns, SeriesTable, labels_of
from manor.cantal.store.store import Store

INTERVAL_MS = 2_000
QUESTIONS = {
    "one series, 1,800 steps": ('x_total{n="7"}', 2),
    "sum(x_total), 360 steps": ("sum(x_total)", 10),
    "sum(rate(x_total[1m])), 360 steps": ("sum(rate(x_total[1m]))", 10),
    "max_over_time(x_total[1m]), 360 steps, 1,000 series": ("max_over_time(x_total[1m])", 10),
}
MOVING = {
    "one series, moving window": ('x_total{n="8"}', 2),
    "its rate, moving window": ('rate(x_total{n="8"}[1m])', 2),
}


def run(size: Size) -> Iterable[Row]:
    columns, ticks, runs = (1000, 1780, 7) if size is Size.FULL else (10, 60, 1)
    prometheus, promtool = (find_peer(name, "prometheus", size) for name in ("prometheus", "promtool"))
    with tempfile.TemporaryDirectory(prefix="manor-bench-") as name:
        directory = Path(name)
        end_ms = int(time.time()) // 2 * 2000 - 4000
        times = [end_ms - (ticks - 1 - tick) * INTERVAL_MS for tick in range(ticks)]
        values = np.cumsum(np.random.default_rng(1).integers(0, 100, (columns, ticks)), axis=1).astype(float)
        store_history(directory / "cantal", values, times)
        ports = free_ports(2)
        (directory / "config").mkdir()
        agent = [
            children.ours("cantal-agent"), "--port", str(ports[0]), "--storage-dir", str(directory / "cantal"),
            "--config-dir", str(directory / "config"), "--interval", "60000",
        ]  # fmt: skip
        with children.running(agent, log=directory / "agent.log") as ours:
            children.wait_until(partial(has_all, ports[0], columns, end_ms), "the agent has its history")
            if prometheus is None or promtool is None:
                for what, (query, step) in QUESTIONS.items():
                    yield Row(what, 1000 * seconds(partial(ask, ports[0], query, times, step)), "ms")
                return
            backfill(promtool, directory, values, times)
            peer = [
                prometheus, f"--storage.tsdb.path={directory}/tsdb", f"--config.file={directory}/prometheus.yml",
                f"--web.listen-address=127.0.0.1:{ports[1]}", "--storage.tsdb.retention.time=1y",
            ]  # fmt: skip
            (directory / "prometheus.yml").write_text("global: {}\n")
            with children.running(peer, log=directory / "prometheus.log") as theirs:
                children.wait_until(partial(has_all, ports[1], columns, end_ms), "prometheus has its history")
                for what, (query, step) in QUESTIONS.items():
                    repeats = runs * (30 if what.startswith("one series") else 1)
                    for port in ports:
                        ask(port, query, times, step)  # warm both servers' caches
                    before = {server.pid: cpu_s(server.pid) for server in (ours, theirs)}
                    ours_s, theirs_s = in_turn(
                        repeats, *(partial(seconds, partial(ask, port, query, times, step)) for port in ports)
                    )
                    yield Row(what, 1000 * ours_s, "ms", "prometheus", 1000 * theirs_s)
                    ours_ms, theirs_ms = (1000 * (cpu_s(pid) - was) / (repeats + 1) for pid, was in before.items())
                    yield Row("  the server's CPU time for it", ours_ms, "ms", "prometheus", theirs_ms)
                for what, (query, step) in MOVING.items():
                    timings = (moving_timings(port, query, times, step).__next__ for port in ports)
                    ours_s, theirs_s = in_turn(runs * 30, *timings)
                    yield Row(what, 1000 * ours_s, "ms", "prometheus", 1000 * theirs_s)


def moving_timings(port: int, query: str, times: list[int], step: int) -> Iterator[float]:
    for shift_ms in itertools.count(0, 1000):
        yield seconds(partial(ask, port, query, [times[len(times) // 12] - shift_ms, times[-1] - shift_ms], step))


def store_history(directory: Path, values: np.ndarray[tuple[int, int], np.dtype[np.float64]], times: list[int]) -> None:
    storage = StorageDirectory(directory)
    store = Store(SeriesTable(100_000), INTERVAL_MS, 3_600_000)
    series = Columns([labels_of("x_total", n=str(n)) for n in range(len(values))])
    for tick, moment in enumerate(times):
        store.append(moment, series.ids(store.table), values[:, tick])
        store.seal_full()
    storage.save(store)
    storage.close()


def backfill(
    promtool: str, directory: Path, values: np.ndarray[tuple[int, int], np.dtype[np.float64]], times: list[int]
) -> None:
    lines = ["# TYPE x counter"]
    for n, row in enumerate(values.astype(int).tolist()):
        lines += [f'x_total{{n="{n}"}} {value} {moment / 1000}' for value, moment in zip(row, times, strict=True)]
    (directory / "samples").write_text("\n".join([*lines, "# EOF\n"]))
    children.run([promtool, "tsdb", "create-blocks-from", "openmetrics", directory / "samples", directory / "tsdb"])


def ask(port: int, query: str, times: list[int], step: int) -> bytes:
    asked = {"query": query, "start": times[0] / 1000, "end": times[-1] / 1000, "step": step}
    url = f"http://127.0.0.1:{port}/api/v1/query_range?{urllib.parse.urlencode(asked)}"
    with urllib.request.urlopen(url, timeout=60) as answer:
        return bytes(answer.read())


def has_all(port: int, columns: int, end_ms: int) -> bool:
    asked = urllib.parse.urlencode({"query": "count(x_total)", "time": end_ms / 1000})
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/api/v1/query?{asked}", timeout=10) as answer:
            return f'"{columns}"'.encode() in answer.read()
    except OSError:
        return False
