"""100 and 1,000 containers on one machine: start, idle CPU, memory, one restart, reload and stop.

The peer of each figure for 1,000 is the same figure for 100, so a ratio of 10 is linear growth. The start is timed from
the master's own start, and a restart from SIGKILL until the successor's program runs.
"""

from __future__ import annotations

import os
import signal
import statistics
import tempfile
import time
from collections.abc import Iterable, Iterator
from dataclasses import replace
from pathlib import Path

from benchmarks import children
from benchmarks.lithos_many import MIB, SETTLED_S, SLEEPER, memory_bytes, wait_ready
from benchmarks.lithos_restart import master
from benchmarks.measure import Row, Size, cpu_s, seconds
from manor.host.kernel import cgroups, process
from manor.lithos.process_config import InstanceName, InstanceStatus

LINEAR, CONSTANT = 15.0, 2.0  # the most that a figure may grow at ten times the size
RESTARTS = 15


def run(size: Size) -> Iterable[Row]:
    few, many, idle_s = (100, 1000, SETTLED_S) if size is Size.FULL else (2, 4, 0.2)
    for small, large in zip(list(measure(few, idle_s)), list(measure(many, idle_s)), strict=True):
        yield replace(small, what=f"{few} containers: {small.what}", at_most=None)
        compared = large if large.unit.startswith("%") else replace(large, peer=f"{few} containers", peers=small.ours)
        yield replace(compared, what=f"{many} containers: {large.what}")


def measure(count: int, idle_s: float) -> Iterator[Row]:
    with tempfile.TemporaryDirectory(prefix="manor-bench-") as place:
        directory = Path(place).resolve() / "lithos"
        with master(directory, {"sleeper": SLEEPER}, instances=count) as tree:
            yield Row("start", seconds(lambda: wait_ready(directory, count)), "s", at_most=LINEAR)
            yield Row("the master's CPU time for it", cpu_s(tree.pid), "s", at_most=LINEAR)
            instances = wait_ready(directory, count).instances
            pids = [tree.pid, *(process.parent(one.pid) for one in instances if one.pid)]
            time.sleep(idle_s)
            before = sum(map(cpu_s, pids))
            time.sleep(idle_s)
            yield Row(
                "idle master and inits", 100 * (sum(map(cpu_s, pids)) - before) / idle_s, "% of a core", at_most=0.1
            )
            yield Row("memory of the master", memory_bytes(tree.pid) / MIB, "MiB", at_most=LINEAR)
            yield Row("memory of all inits", sum(map(memory_bytes, pids[1:])) / MIB, "MiB", at_most=LINEAR)
            restarts = [restart_s(one, f"/{directory.parent.name}.slice") for one in instances[:RESTARTS]]
            yield Row("one restart", statistics.median(restarts), "s", at_most=CONSTANT)
            written = wait_ready(directory, count).written
            tree.send_signal(signal.SIGHUP)
            yield Row("reload", seconds(lambda: wait_ready(directory, count, after=written)), "s", at_most=LINEAR)
            tree.terminate()
            stop_s = seconds(lambda: children.wait_until(lambda: tree.poll() == 0, "a clean stop"))
            yield Row("stop", stop_s, "s", at_most=LINEAR)


def restart_s(instance: InstanceStatus, parent_cgroup: str) -> float:
    members = Path(f"{cgroups.layout().hierarchy('pids')}{parent_cgroup}", InstanceName.parse(instance.name).cgroup)

    def runs_again() -> bool:
        pids = set((members / "cgroup.procs").read_text().split()) - {str(instance.pid)}
        try:
            return any(Path(f"/proc/{pid}/cmdline").read_bytes().startswith(b"/bin/sleep") for pid in pids)
        except OSError:  # one of them has just exited
            return False

    assert instance.pid is not None
    began = time.perf_counter()
    os.kill(instance.pid, signal.SIGKILL)
    children.wait_until(runs_again, f"the restart of {instance.name}", every_s=0.001)
    taken_s = time.perf_counter() - began
    time.sleep(0.3)  # cleanup and status.json
    return taken_s
