"""Timing, interleaved runs and result rows."""

from __future__ import annotations

import shutil
import statistics
import time
from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass
from enum import Enum

CPUCLOCK_SCHED = 2  # the clock id encoding of clock_getcpuclockid(3)


class Size(Enum):
    SMALL = "small"  # smoke test: the figures are meaningless
    FULL = "full"


class PeerMissing(Exception):
    """podman is not installed; `apt-get install podman`"""


@dataclass(frozen=True, slots=True)
class Row:
    """One result row, optionally compared with a peer.

    at_most: the budget. With a peer it is a multiple of the peer's figure, since machines differ.
    """

    what: str
    ours: float
    unit: str
    peer: str = ""
    peers: float = 0.0  # 0: it is not installed
    _: KW_ONLY
    note: str = ""
    at_most: float | None = None

    @property
    def is_too_much(self) -> bool:
        return self.at_most is not None and self.ours > self.at_most * (self.peers or 1)

    def __str__(self) -> str:
        line = f"{self.what:<58} {self.ours:>10.3f} {self.unit:<10}"
        if self.peers:
            line += f" {self.ours / self.peers:>7.2f} x {self.peer} ({self.peers:.3f} {self.unit})"
        if self.at_most is not None:
            line += f"  {'TOO MUCH: ' * self.is_too_much}at most {self.at_most:.3g}{' x' * bool(self.peers)}"
        return line + (f"  {self.note}" if self.note else "")


def in_turn(runs: int, *works: Callable[[], float]) -> list[float]:
    """Return each workload's median over `runs` rounds, interleaved (A B C, A B C) to cancel out drift.

    Each workload returns its measurement in its own unit. One warm-up round is discarded.
    """
    seen: list[list[float]] = [[] for _ in works]
    for number in range(runs + 1):
        for work, figures in zip(works, seen, strict=True):
            figure = work()
            if number:
                figures.append(figure)
    return [statistics.median(figures) for figures in seen]


def seconds(work: Callable[[], object]) -> float:
    began = time.perf_counter()
    work()
    return time.perf_counter() - began


def find_peer(program: str, package: str, size: Size) -> str | None:
    """Return the path of a peer's program. If it is missing, return None in a small run, else raise PeerMissing."""
    found = shutil.which(program, path="/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin")
    if found is None and size is Size.FULL:
        raise PeerMissing(f"{program} is not installed; `apt-get install {package}`")
    return found


def cpu_s(pid: int) -> float:
    """CPU time of all threads of a process, from its CPU clock; /proc has only 10 ms resolution."""
    return time.clock_gettime(~pid << 3 | CPUCLOCK_SCHED)
