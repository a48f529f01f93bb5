"""CPU and memory of an agent that monitors 1,000 processes and 10,000 application series.

The workload runs in its own PID namespace, and 30% of the values change per tick. The baselines are an idle agent, and
node_exporter plus Prometheus at the same interval, which collect neither process nor application metrics.
"""

from __future__ import annotations

import contextlib
import json
import signal
import struct
import tempfile
import time
import urllib.request
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks import children
from benchmarks.measure import Row, Size, cpu_s, find_peer
from benchmarks.ports import free_ports
from benchmarks.rootfs import BUSYBOX

PROGRAMS = 10  # processes that publish the metrics
CHANGING = 0.3  # share of the series that change per tick
INTERVAL_S = 2.0


def run(size: Size) -> Iterable[Row]:
    processes, metrics, ticks, interval_s = (1000, 10_000, 10, INTERVAL_S) if size is Size.FULL else (20, 100, 3, 0.2)
    exporter = find_peer("prometheus-node-exporter", "prometheus-node-exporter", size)
    prometheus = find_peer("prometheus", "prometheus", size)
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="manor-bench-"))).resolve()
        published = Published(directory, metrics)
        crowded = stack.enter_context(
            Agent.running(directory / "crowded", interval_s, published.directories, processes - PROGRAMS)
        )
        idle = stack.enter_context(Agent.running(directory / "idle", interval_s, [], 0))
        peers = usual(stack, directory, interval_s, exporter, prometheus) if exporter and prometheus else []
        children.wait_until(
            lambda: crowded.status()["processes"] >= processes and crowded.status()["series"] >= metrics,
            f"the agent sees {processes} processes and {metrics} numbers",
            every_s=0.5,
        )
        time.sleep(2 * interval_s)  # new processes cost more in their first ticks
        watched = [[crowded.pid], [idle.pid], peers]
        began, before = time.perf_counter(), [sum(map(cpu_s, pids)) for pids in watched]
        for _ in range(ticks):
            published.change()
            time.sleep(interval_s)
        elapsed_s = time.perf_counter() - began
        crowded_share, idle_share, peer_share = (
            0.001 + 100 * (sum(map(cpu_s, pids)) - was) / elapsed_s for pids, was in zip(watched, before, strict=True)
        )
        known = crowded.status()
        rss, heap = (
            [sum(memory_mib(pid, field) for pid in pids) for pids in watched] for field in ("VmRSS", "RssAnon")
        )
    made_of = f"{known['processes']} processes, {known['series']} series"
    if peers:
        usual_two = "node_exporter and prometheus"
        yield Row("CPU share of the agent", crowded_share, "% of one", usual_two, peer_share, note=made_of)
        yield Row("the same with nothing to see", idle_share, "% of one", usual_two, peer_share)
    else:
        yield Row("CPU share of the agent", crowded_share, "% of one", note=made_of)
    yield Row("CPU time a tick", 10 * crowded_share * interval_s, "ms")
    for what, (ours, empty, theirs) in {"resident memory": rss, "of that, not file-backed": heap}.items():
        peer = ("node_exporter and prometheus", theirs) if peers else ()
        yield Row(what, ours, "MiB", *peer, note=f"{empty:.1f} MiB when idle")


def memory_mib(pid: int, field: str) -> float:
    return int(Path(f"/proc/{pid}/status").read_text().partition(f"{field}:")[2].split()[0]) / 1024


def usual(stack: contextlib.ExitStack, directory: Path, interval_s: float, exporter: str, prometheus: str) -> list[int]:
    """PIDs of a node_exporter and of a Prometheus that scrapes it at every tick."""
    ports = free_ports(2)
    (directory / "prometheus.yml").write_text(
        f"global: {{scrape_interval: {max(1, round(interval_s))}s}}\n"
        f"scrape_configs: [{{job_name: node, static_configs: [{{targets: ['127.0.0.1:{ports[0]}']}}]}}]\n"
    )
    commands = [
        [exporter, f"--web.listen-address=127.0.0.1:{ports[0]}"],
        [
            prometheus, f"--config.file={directory}/prometheus.yml", f"--storage.tsdb.path={directory}/tsdb",
            f"--web.listen-address=127.0.0.1:{ports[1]}",
        ],
    ]  # fmt: skip
    return [stack.enter_context(children.running(one, log=directory / "peers.log")).pid for one in commands]


class Agent:
    """A cantal-agent that is process 1 of its own pid namespace."""

    def __init__(self, pid: int, port: int) -> None:
        self.pid = pid  # outside
        self.port = port

    @classmethod
    @contextlib.contextmanager
    def running(
        cls, directory: Path, interval_s: float, numbers: list[Path], sleepers: int, command: Sequence[str] = ()
    ) -> Iterator[Agent]:
        (directory / "config").mkdir(parents=True, exist_ok=True)
        [port] = free_ports(1)
        words = list(command) or [children.ours("cantal-agent")]
        words += ["--port", str(port), "--interval", str(round(interval_s * 1000))]
        words += ["--config-dir", str(directory / "config"), "--override-machine-id", f"{port:032x}"]
        lines = ["mount -t tmpfs none /sys/fs/cgroup"]  # or it would see the containers of all others
        lines += [f"PROMETHEUS_MULTIPROC_DIR={one} {BUSYBOX} sleep 1000 &" for one in numbers]
        lines += [f"{BUSYBOX} sleep 1000 &"] * sleepers
        script = directory / "crowd"
        script.write_text("\n".join([*lines, f"exec {' '.join(words)}", ""]))
        unshare = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc", "/bin/sh", str(script)]
        with children.running(unshare, log=directory / "log", ended_by=signal.SIGKILL) as process:
            kin = Path(f"/proc/{process.pid}/task/{process.pid}/children")
            agent = cls(int(children.wait_until(kin.read_text, "the first process of the namespace")), port)
            children.wait_until(agent.answers, f"an agent answers; its log: {directory / 'log'}")
            yield agent
        children.wait_until(lambda: not agent.proc.exists(), "the end of the namespace and everything in it")

    @property
    def proc(self) -> Path:
        """/proc as the agent sees it."""
        return Path(f"/proc/{self.pid}/root/proc")

    def status(self) -> dict[str, Any]:
        with urllib.request.urlopen(f"http://127.0.0.1:{self.port}/v1/status", timeout=10) as answer:
            found: dict[str, Any] = json.load(answer)
            return found

    def answers(self) -> bool:
        try:
            return bool(self.status())
        except OSError:
            return False


class Published:
    """Counters in prometheus_client's multiprocess files."""

    def __init__(self, directory: Path, metrics: int) -> None:
        self._rng = np.random.default_rng(1)
        self._values = []
        self.directories = [directory / f"numbers{number}" for number in range(PROGRAMS)]
        for program, place in enumerate(self.directories):
            place.mkdir()
            entries, offsets = b"", []
            for n in range(metrics // PROGRAMS):
                key = json.dumps(["shop", "shop_total", {"n": f"{program}-{n}"}, "Sold."]).encode()
                padded = key + b" " * (8 - (len(key) + 4) % 8)
                entries += struct.pack("=i", len(key)) + padded + bytes(16)
                offsets.append(8 + len(entries) - 16)
            file = place / "counter_x.db"
            file.write_bytes(struct.pack("=ii", 8 + len(entries), 0) + entries)
            self._values.append((np.memmap(file, np.float64, "r+"), np.array(offsets) // 8))

    def change(self) -> None:
        for numbers, places in self._values:
            chosen = places[self._rng.random(len(places)) < CHANGING]
            numbers[chosen] += self._rng.integers(1, 1000, len(chosen))
