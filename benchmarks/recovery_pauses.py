"""The part `recovery:pauses`: what an increment costs the clients of MariaDB, SQLite and Redis.

Each engine has 100 MB in a lithos container, and clients that make one transfer after another. Each increment is
followed by as long a time without one, which is the peer. The repository is a directory on the same disk.
"""

from __future__ import annotations

import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from benchmarks.measure import Row, Size
from tests.data.backup.continuous.transfers import MariaDb, Redis, Sqlite, open_bank
from tests.data.backup.places import ROOT, node_at
from tests.data.backup.test_node import configure
from tests.lithos.machine import Machine

_ENGINES = {
    "MariaDB": MariaDb("--innodb-log-file-size=96M"),  # its default
    "SQLite with WAL": Sqlite("wal"),
    "SQLite with a rollback journal": Sqlite("delete"),
    "Redis with RDB": Redis(),
    "Redis with AOF": Redis("--appendonly yes"),
}
# In a process of its own, so that it does not hold up the clients' threads.
_INCREMENT = """
import sys
from pathlib import Path
from manor.data.backup.continuous import increments
from tests.data.backup.places import node_at
increment = increments.back_up_changes(node_at(Path(sys.argv[1])), "shop/data", is_streamable=True)
sys.exit(increment.obstacle or None)
"""


def measure_pauses(size: Size) -> Iterator[Row]:
    accounts, rounds = (100_000, 5) if size is Size.FULL else (100, 1)
    for name, engine in _ENGINES.items():
        root = Path(tempfile.mkdtemp(prefix="lithos"))
        root.chmod(0o755)
        machine = Machine(root, guest=root / "unused")
        try:
            yield from _measure(name, engine, machine, accounts, rounds)
        finally:
            machine.tear_down()


def _measure(name: str, engine: Any, machine: Machine, accounts: int, rounds: int) -> Iterator[Row]:
    machine.default_sandbox(network="bridged")
    node = node_at(machine.root)
    configure(node, "benchmark")
    node.restic().run(["init"])
    command = [sys.executable, "-c", _INCREMENT, machine.root]
    during, between = [], []
    with open_bank(machine, node, engine, accounts) as bank, bank.under_load():
        subprocess.run(command, cwd=ROOT, check=True)  # the first one uploads everything
        for _ in range(rounds):
            began_at = time.time()
            subprocess.run(command, cwd=ROOT, check=True)
            ended_at = time.time()
            time.sleep(ended_at - began_at)
            during.append((1000 * began_at, 1000 * ended_at))
            between.append((1000 * ended_at, 1000 * time.time()))
    requests = [request for own in bank.requests for request in own]
    disturbed, calm = (
        [[request for request in requests if start <= request.sent_ms < end] for start, end in periods]
        for periods in (during, between)
    )
    waits, calm_waits = (
        [max(request.ended_ms - request.sent_ms for request in period) for period in periods]
        for periods in (disturbed, calm)
    )
    peer = "no increment"
    yield Row(
        f"{name}: the longest wait", max(waits), "ms", peer, max(calm_waits), note=f"load {os.getloadavg()[0]:.1f}"
    )
    yield Row("  that of the median increment", statistics.median(waits), "ms", peer, statistics.median(calm_waits))
    yield Row("  transfers", sum(map(len, disturbed)), "requests", peer, sum(map(len, calm)))
    failed = sum(request.has_failed for request in requests)
    yield Row("  failed", failed, "requests", note=f"of {len(requests)}, with and without", at_most=0)
    yield Row("  an increment takes", statistics.median(end - start for start, end in during) / 1000, "s")
