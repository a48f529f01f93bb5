"""Resident memory of an agent while its history fills, on a simulated clock.

The workload is that of `cantal_scan`. The agent is set up like a cluster's: it has gossip, a cluster key, a
configuration file and a storage directory, and it answers a query twice a minute. Memory is sampled after every scan.
"""

from __future__ import annotations

import json
import socket
import sys
import tempfile
import time
from collections.abc import Iterable
from pathlib import Path

from benchmarks import children
from benchmarks.cantal_queries import ask
from benchmarks.cantal_scan import INTERVAL_S, PROGRAMS, Agent, Published, memory_mib
from benchmarks.measure import Row, Size
from manor.cantal.store.chunk import CHUNK_TICKS

QUERY = 'sum(rate(node_cpu_seconds_total{mode!~"idle|iowait"}[1m]))'
HALF_MINUTE_TICKS = 15


def run(size: Size) -> Iterable[Row]:
    processes, metrics, ticks = (1000, 10_000, 1920) if size is Size.FULL else (20, 100, HALF_MINUTE_TICKS)
    with (
        tempfile.TemporaryDirectory(prefix="manor-bench-") as name,
        socket.socket(socket.AF_UNIX) as listener,
        socket.socket(type=socket.SOCK_DGRAM) as seed,
    ):
        directory = Path(name).resolve()
        published = Published(directory, metrics)
        (directory / "config").mkdir()
        (directory / "config/agent.yaml").write_text("query: {timeout: 30s}\n")
        (directory / "key").touch(0o600)
        (directory / "key").write_text("07" * 32)
        listener.bind(f"{directory}/clock")
        listener.listen()
        seed.bind(("127.0.0.1", 0))  # never answers, but makes the agent send encrypted gossip
        command = [
            sys.executable, str(Path(__file__).with_name("stepped_agent.py")), f"{directory}/clock",
            "--cluster-name", "bench", "--cluster-key-file", f"{directory}/key", "--storage-dir", f"{directory}/data",
            "--join", f"127.0.0.1:{seed.getsockname()[1]}",
        ]  # fmt: skip
        with (
            Agent.running(directory, INTERVAL_S, published.directories, processes - PROGRAMS, command) as agent,
            listener.accept()[0] as clock,
        ):
            clock.settimeout(children.PATIENCE_S)
            rss = []
            for tick in range(ticks):
                now_ms = int.from_bytes(clock.recv(8))
                if tick < HALF_MINUTE_TICKS:
                    time.sleep(0.2)  # metrics files are discovered in the background, in real time
                if tick % HALF_MINUTE_TICKS == 5:
                    ask(agent.port, QUERY, [now_ms - 300_000, now_ms], 10)
                rss.append(memory_mib(agent.pid, "VmRSS"))
                published.change()
                clock.send(b".")
            shared, series = memory_mib(agent.pid, "RssFile"), agent.status()["series"]
            stored = json.loads(ask(agent.port, "cantal_store_bytes / 2^20", [now_ms], 1))["data"]["result"][0]
    last = rss[-CHUNK_TICKS:]  # memory rises and falls as each chunk fills and is compressed
    yield Row("after half a minute", rss[HALF_MINUTE_TICKS - 1], "MiB", note=f"{series} series")
    yield Row("with a full hour of history", sum(last) / len(last), "MiB", note=f"{min(last):.1f} to {max(last):.1f}")
    yield Row("  of that, file-backed", shared, "MiB")
    yield Row("  of that, compressed samples", float(stored["values"][0][1]), "MiB")
