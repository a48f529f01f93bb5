"""Start time of 100 containers, reload time of the master, and its idle CPU and memory with 10, 100 and 300.

The peer is `podman run -d`, timed for a few containers and reported per container.
"""

from __future__ import annotations

import contextlib
import json
import signal
import statistics
import tempfile
import time
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from benchmarks import children
from benchmarks.lithos_restart import master
from benchmarks.measure import Row, Size, find_peer, seconds
from benchmarks.rootfs import make_rootfs
from benchmarks.vagga_warm_start import podman_run
from manor.lithos.process_config import MasterStatus, read_status

SLEEPER = "executable: /bin/sleep\narguments: ['100000']\n"
IDLE_S = 10.0
SETTLED_S = 5.0  # new logs are polled twice more, 2 s apart
MIB = 2**20


def run(size: Size) -> Iterable[Row]:
    count, quiet, watched_s, peers = (100, (10, 100, 300), IDLE_S, 5) if size is Size.FULL else (3, (4,), 0.5, 0)
    podman = find_peer("podman", "podman", size)
    with tempfile.TemporaryDirectory(prefix="manor-bench-") as place:
        directory = Path(place).resolve()
        directory.chmod(0o755)
        peer_s = podman_start_s(podman, directory, peers) if podman is not None and peers else None
        yield from lithos(directory / "lithos", count, quiet, watched_s, peer_s)


def lithos(directory: Path, count: int, quiet: Sequence[int], watched_s: float, peer_s: float | None) -> Iterator[Row]:
    began = time.perf_counter()
    with master(directory, {"sleeper": SLEEPER}, instances=count) as process:
        first = wait_ready(directory, count)
        start_s = time.perf_counter() - began
        yield Row(f"{count} containers run, from the master's start", start_s, "s", at_most=1)
        if peer_s is not None:
            yield Row("the same, for one of them", start_s / count, "s", "podman run -d", peer_s)
        began = time.perf_counter()
        process.send_signal(signal.SIGHUP)
        status = wait_ready(directory, count, after=first.written)
        yield Row("the master executes itself again", time.perf_counter() - began, "s", at_most=3)
        for number in quiet:
            processes = directory / "processes/bench.yaml"
            entry = {**json.loads(processes.read_text())["sleeper"], "instances": number}
            processes.write_text(json.dumps({"sleeper": entry}))
            process.send_signal(signal.SIGHUP)
            status = wait_ready(directory, number, after=status.written)
            time.sleep(min(SETTLED_S, watched_s))
            before = cpu_s(process.pid)
            time.sleep(watched_s)
            used = 100 * (cpu_s(process.pid) - before) / watched_s
            yield Row(f"the master with {number} quiet containers", used, "% of a core", at_most=0.1)
            yield Row("its memory", memory_bytes(process.pid) / MIB, "MiB", at_most=60)
        pids = [one.pid for one in status.instances if one.pid is not None]
        inits = [int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1]) for pid in pids]
        yield Row("memory of one container's init", statistics.mean(map(memory_bytes, inits)) / MIB, "MiB", at_most=0.1)


def wait_ready(directory: Path, count: int, after: int = 0) -> MasterStatus:
    def ready() -> MasterStatus | None:
        status = read_status(directory / "run/status.json")
        if status is None or status.written <= after or len(status.instances) != count:
            return None
        return status if all(one.state == "ready" for one in status.instances) else None

    found = children.wait_until(ready, f"{count} ready instances", every_s=max(0.01, count / 10_000))
    assert found is not None
    return found


def cpu_s(pid: int) -> float:
    """CPU time of all threads of a process, from the clock that clock_getcpuclockid(3) names."""
    return time.clock_gettime(~pid << 3 | 2)


def memory_bytes(pid: int) -> int:
    """Proportional set size: shared pages are divided among the processes that map them."""
    lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
    return next(int(line.split()[1]) * 1024 for line in lines if line.startswith("Pss:"))


def podman_start_s(program: str, directory: Path, count: int) -> float:
    with contextlib.ExitStack() as stack:
        rootfs = make_rootfs(directory / "rootfs")
        started = podman_run(program, directory, rootfs, "--detach", words=("/bin/sleep", "1000"))
        start = stack.enter_context(started)
        return seconds(lambda: [start() for _ in range(count)]) / count
