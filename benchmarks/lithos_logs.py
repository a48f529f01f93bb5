"""100,000 and a million log lines in one minute: lost lines, CPU time beside svlogd, and searching beside grep.

Each line has 120 bytes and is written by itself, to the stdout pipe of a container and to the stdin pipe of svlogd.
Both rotate at 10 MiB and record times. lithos' CPU time is that of the container's init and the master. The search is
the one that serves `manor logs`, without HTTP; one such client also follows the log while it is written.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import tempfile
import time
from collections.abc import Iterable, Iterator
from functools import partial
from pathlib import Path

from benchmarks import children
from benchmarks.lithos_many import SLEEPER, wait_ready
from benchmarks.lithos_restart import master
from benchmarks.measure import Row, Size, cpu_s, find_peer, in_turn, seconds
from manor.host.kernel import process
from manor.model.output_page import OutputQuery
from manor.verwalter.api.log_search import LogSearch

PARTS = 20
STEP_S = 0.01
RARE = "0000 GET"  # in one line of 10,000


def run(size: Size) -> Iterable[Row]:
    counts, steps = ((100_000, 1_000_000), 6000) if size is Size.FULL else ((1000,), 50)
    svlogd = find_peer("svlogd", "runit", size)
    with contextlib.ExitStack() as stack:
        streams = [Stream(count, svlogd, stack) for count in counts]
        began = time.monotonic()
        for step in range(steps):
            for stream in streams:
                stream.write(range(stream.count * step // steps, stream.count * (step + 1) // steps))
            time.sleep(max(0.0, began + (step + 1) * STEP_S - time.monotonic()))
        yield Row("time to write them all", time.monotonic() - began, "s", at_most=1.05 * steps * STEP_S)
        time.sleep(1)  # the pipes drain
        for stream in streams:
            yield from stream.rows()


class Stream:
    """One container, and one svlogd, that get `count` lines."""

    def __init__(self, count: int, svlogd: str | None, stack: contextlib.ExitStack) -> None:
        place = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="manor-bench-"))).resolve()
        tree = stack.enter_context(master(place / "lithos", {"sleeper": SLEEPER}, instances=1, output_count=PARTS))
        pid = wait_ready(place / "lithos", 1).instances[0].pid
        assert pid is not None
        self.count, self._output = count, place / "lithos/log/output"
        self._pipes = [os.open(f"/proc/{pid}/fd/1", os.O_WRONLY)]
        stack.callback(os.close, self._pipes[0])
        self._ours, self._peers = [tree.pid, process.parent(pid)], []
        self._startup_s = sum(map(cpu_s, self._ours))
        self._follower = self._open(OutputQuery())
        self._followed: list[int] = []
        if svlogd is not None:
            (place / "svlogd").mkdir()
            (place / "svlogd/config").write_text(f"s{10 * 2**20}\nn{PARTS}\n")
            words = [svlogd, "-tt", "-b", "65536", f"{place}/svlogd"]  # the buffer size of manor-init
            peer = stack.enter_context(subprocess.Popen(words, stdin=subprocess.PIPE))
            assert peer.stdin is not None
            self._pipes.append(peer.stdin.fileno())
            self._peers.append(peer.pid)

    def write(self, numbers: range) -> None:
        for pipe in self._pipes:
            for number in numbers:
                os.write(pipe, b"%09d GET /%b\n" % (number, b"x" * 104))
        if numbers.start % 1000 == 0:
            self._followed += numbers_of(self._follower)

    def rows(self) -> Iterator[Row]:
        what, parts = f"{self.count:,} lines", sorted(self._output.glob("bench/sleeper.0.log*"))
        ours_s, peer_s = sum(map(cpu_s, self._ours)) - self._startup_s, sum(map(cpu_s, self._peers))
        yield Row(f"{what}: CPU time", ours_s, "s", "svlogd", peer_s, at_most=1.5)
        began = time.perf_counter()
        stored = self._search(OutputQuery())
        yield Row(f"{what}: reading all", time.perf_counter() - began, "s")
        for how, numbers in (("stored", stored), ("followed", self._followed + numbers_of(self._follower))):
            wrong = abs(len(numbers) - self.count) or sum(index != one for index, one in enumerate(numbers))
            yield Row(
                f"{what}: lost or misplaced, as {how}", wrong, "lines", note=f"{len(parts) - 1} rotations", at_most=0
            )
        search, tail = (partial(self._search, query) for query in (OutputQuery(grep=RARE), OutputQuery(last=100)))
        assert search() == [one for one in stored if one % 10_000 == 0] and tail() == stored[-100:]
        grep = partial(children.run, ["grep", "-F", RARE, *parts])
        search_s, grep_s, tail_s = in_turn(3, *(partial(seconds, work) for work in (search, grep, tail)))
        yield Row(f"{what}: searching for 1 in 10,000", search_s, "s", "grep -F", grep_s)
        yield Row(f"{what}: the last 100", tail_s, "s")

    def _open(self, query: OutputQuery) -> LogSearch:
        return LogSearch(self._output, "bench", query, rotations_kept=PARTS)

    def _search(self, query: OutputQuery) -> list[int]:
        return numbers_of(self._open(query))


def numbers_of(search: LogSearch) -> list[int]:
    """Read to the current end, and return the numbers of the intact lines."""
    numbers: list[int] = []
    while True:
        page = search.page()
        numbers += (int(line.text[:9]) for line in page.lines if len(line.text) == 119 and line.text[9] == " ")
        if not page.more:
            return numbers
