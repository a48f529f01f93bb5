"""Start time of 100 containers, reload time of the master, and its idle CPU and memory with 10, 100 and 300.

A start is timed from the first container's record until all are ready; the master's own startup, which is mostly
Python's imports, has its own row. The runtime directory is a tmpfs, as `/run` is on a server. The peer is
`podman run -d`, timed for a few containers and reported per container.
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
from benchmarks.measure import Row, Size, cpu_s, find_peer, seconds
from benchmarks.rootfs import make_rootfs
from benchmarks.vagga_warm_start import podman_run
from manor.host.kernel import mounts
from manor.lithos.process_config import MasterStatus, read_status

SLEEPER = "executable: /bin/sleep\narguments: ['100000']\n"
IDLE_S = 10.0
SETTLED_S = 5.0  # new logs are polled twice more, 2 s apart
MIB = 2**20


def run(size: Size) -> Iterable[Row]:
    count, quiet, watched_s, peers = (100, (10, 100, 300), IDLE_S, 5) if size is Size.FULL else (3, (4,), 0.5, 0)
    runs = 9 if size is Size.FULL else 1
    podman = find_peer("podman", "podman", size)
    with tempfile.TemporaryDirectory(prefix="manor-bench-") as place:
        directory = Path(place).resolve()
        directory.chmod(0o755)
        startups_s, starts_s = zip(*(time_start(directory / str(run), count) for run in range(runs)), strict=True)
        start_s, spread = statistics.median(starts_s), f"{min(starts_s):.2f} to {max(starts_s):.2f} s in {runs} runs"
        yield Row("the master's startup", statistics.median(startups_s), "s")
        yield Row(f"{count} containers start", start_s, "s", at_most=1, note=spread)
        if podman is not None and peers:
            yield Row("one of them", start_s / count, "s", "podman run -d", podman_start_s(podman, directory, peers))
        yield from running_master(directory / "lithos", count, quiet, watched_s)


def time_start(directory: Path, count: int) -> tuple[float, float]:
    """Return the seconds of a new master's startup, and those from then until all containers are ready."""
    runtime = directory / "run"
    runtime.mkdir(parents=True)
    mounts.mount("manor-bench", runtime, "tmpfs", data="mode=0755")
    try:
        with master(directory, {"sleeper": SLEEPER}, instances=count):
            startup_s = seconds(
                lambda: children.wait_until(lambda: any(runtime.glob("containers/*")), "a record", every_s=0.002)
            )
            return startup_s, seconds(lambda: wait_ready(directory, count))
    finally:
        mounts.unmount(runtime, lazy=True)


def running_master(directory: Path, count: int, quiet: Sequence[int], watched_s: float) -> Iterator[Row]:
    with master(directory, {"sleeper": SLEEPER}, instances=count) as process:
        first = wait_ready(directory, count)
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
    file, seen = directory / "run/status.json", set[tuple[int, int, int]]()

    def ready() -> MasterStatus | None:
        found = file.stat() if file.exists() else None
        if found is None or (version := (found.st_ino, found.st_mtime_ns, found.st_size)) in seen:
            return None  # decoding it again would take CPU time from the starts
        seen.add(version)
        status = read_status(file)
        if status is None or status.written <= after or len(status.instances) != count:
            return None
        return status if all(one.state == "ready" for one in status.instances) else None

    found = children.wait_until(ready, f"{count} ready instances", every_s=max(0.01, count / 10_000))
    assert found is not None
    return found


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
