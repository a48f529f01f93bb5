"""The process table, and `process_*` series for the top CPU and memory users.

Every `/proc/PID/stat` stays open. A process is alive while its descriptor is readable; listing /proc only finds new
ones, because a listing is not atomic. All changed files of a tick are parsed together into one matrix.

Reading `stat` takes 6 µs and `schedstat` 1 µs, so `stat` is skipped for single-threaded processes that have not run. It
is still read every few ticks, and always for processes with series, since parent and memory can change during sleep.

Most new processes exit within a tick, so cgroup and environment are read at the second tick, and again after exec.
"""

from __future__ import annotations

import glob
import os
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from manor.cantal.promql.arrays import Floats, Places
from manor.cantal.promql.syntax import NAME
from manor.cantal.sources.containers import Container
from manor.cantal.sources.machine import KERNEL_TICKS, PAGE_BYTES
from manor.cantal.sources.readers import NO_COLUMNS, SLOW, CachedFile, Descriptors, SeriesWriter, Tick
from manor.cantal.store.series import Columns, JoinedColumns, labels_of

FIRST_FIELD: Final = 4  # of the numbers: 1 is the pid, 2 the name, 3 the state letter
PPID, UTIME, STIME, THREADS, START, VSIZE, RSS, START_STACK, ARG_START = (
    number - FIRST_FIELD for number in (4, 14, 15, 20, 22, 23, 24, 28, 48)
)
FIELDS_MIN: Final = ARG_START + 1  # since Linux 3.5
CHOSEN_EVERY: Final = 5  # ticks
CPU_MARKS: Final = 6  # of those: processes are compared by the CPU time of the last minute
TURNOVER: Final = 8  # how often the set of processes with series may be replaced within the retention
CONTAINER_EVERY: Final = 30  # ticks
COMMAND_LINE_BYTES_MAX: Final = 4096
LITHOS_CONTAINERS: Final = "/run/lithos/containers"  # holds SANDBOX+PROCESS.N+START/
ALWAYS: Final = frozenset({"lithos_tree", "verwalter"})  # and this agent

Numbers = NDArray[np.int64]


class Stats(NamedTuple):
    """Parsed stat files, one row per process. `good` holds the indices of the readable ones."""

    names: list[bytes]
    states: list[str]
    numbers: Numbers  # processes x fields, counted from FIRST_FIELD
    good: list[int]


def parse_stats(texts: Sequence[bytes]) -> Stats:
    """One parse for all. A name may hold anything, brackets and line feeds too: it ends at the last `)`."""
    ends = [text.rfind(b")") for text in texts]
    tails = [text[end + 4 :] for text, end in zip(texts, ends, strict=True)]
    good = list(range(len(texts)))
    numbers = _matrix(tails)
    if numbers is None:  # one of them is odd
        good = [i for i in good if ends[i] > 0 and _matrix(tails[i : i + 1]) is not None]
        numbers = _matrix([tails[i] for i in good])
    if numbers is None:
        return Stats([], [], np.zeros((0, FIELDS_MIN), np.int64), [])
    names = [texts[i][texts[i].index(b"(") + 1 : ends[i]] for i in good]
    return Stats(names, [chr(texts[i][ends[i] + 2]) for i in good], numbers, good)


def _matrix(tails: Sequence[bytes]) -> Numbers | None:
    try:
        numbers = np.fromstring(b" ".join(tails), np.int64, sep=" ").reshape(len(tails), -1)
    except (ValueError, DeprecationWarning):
        return None
    return numbers if len(tails) and numbers.shape[1] >= FIELDS_MIN else None


@dataclass(slots=True, eq=False)
class Process:
    """Per-process state between ticks."""

    pid: int
    start: int  # kernel ticks after boot; with the pid it names the process for good
    stat: CachedFile
    schedstat: CachedFile
    started: float = 0.0  # seconds since 1970
    first_seen: int = 0  # number of the pass
    text: bytes = b""  # last contents of its stat file
    ran: bytes = b""  # of its schedstat file
    name: str = ""
    state: str = ""  # one letter
    program: tuple[int, int] = (-1, -1)  # changes on exec
    container: Container | None = None
    cpu_marks: tuple[int, ...] = ()

    @classmethod
    def found(cls, root: str, pid: int, fds: Descriptors, number: int) -> Process:
        path = f"{root}/{pid}"
        return cls(pid, -1, CachedFile(f"{path}/stat", fds), CachedFile(f"{path}/schedstat", fds), first_seen=number)

    def has_slept(self) -> bool:
        """Return whether the process has not run since the last call. Raises OSError if it has exited."""
        before, self.ran = self.ran, self.schedstat.read()
        return before == self.ran

    def close(self) -> None:
        self.stat.close()
        self.schedstat.close()


class Table(NamedTuple):
    """All processes of one tick, a row each, for readers in other threads."""

    processes: tuple[Process, ...]
    numbers: Numbers


class _Read(NamedTuple):
    """The parsed stat files of this tick."""

    alive: list[Process]
    before: list[int]  # their rows in the tick before, -1 for new ones
    changed: list[int]  # rows that changed
    texts: list[bytes]  # of those


class Processes:
    """Follows all processes of one machine. One thread."""

    def __init__(self, root: Path, fds: Descriptors, most: int = 200, retention_ticks: int = 1800) -> None:
        self._admissions = float(most)  # a token bucket for processes that get new series
        self._admissions_per_round = most * TURNOVER * CHOSEN_EVERY / max(1, retention_ticks)
        self.table = Table((), np.zeros((0, FIELDS_MIN), np.int64))
        self.looked_at: list[Process] = []  # in this tick: at their second one, or running another program
        self.gone: list[Process] = []  # in this tick
        self._root = os.fspath(root)
        self._fds = fds
        self._most = most
        self._known: dict[int, Process] = {}  # by pid, in the order of rows
        self._fresh: list[Process] = []  # first seen in the last tick
        self._chosen: list[Process] = []
        self._series = _Series(self._root)
        self._knows_who_slept = _text(f"{self._root}/1/schedstat", 64) not in ("", "0 0 0\n")  # needs CONFIG_SCHED_INFO

    def scan(self, tick: Tick, boot_time_s: float, container_of: Callable[[str], Container | None]) -> None:
        self.gone, self.looked_at = [], []
        seconds, self._fresh = self._fresh, []
        read = self._read_stats(tick)
        read_at = tick.now()
        alive, before, changed = read.alive, np.array(read.before, np.intp), np.array(read.changed, np.intp)
        found = parse_stats(read.texts)
        if len(found.good) != len(read.texts):  # unparsable ones are rediscovered at the next tick
            alive, before, changed = self._without_odd_ones(read, found)
        numbers = np.zeros(
            (len(alive), found.numbers.shape[1] if len(changed) else self.table.numbers.shape[1]), np.int64
        )
        kept = before >= 0
        if kept.any():
            numbers[kept] = self.table.numbers[before[kept]]
        if len(changed):
            numbers[changed] = found.numbers
        for place, row in enumerate(changed.tolist()):
            alive[row] = self._recognise(alive[row], found, place, boot_time_s, tick)
        for process in (*seconds, *alive[tick.number % CONTAINER_EVERY :: CONTAINER_EVERY]):
            self._find_container(process, container_of)
        self.looked_at += [process for process in seconds if process not in self.looked_at]
        self._known = {process.pid: process for process in alive}
        self.table = Table(tuple(alive), numbers)
        if tick.is_due(0, CHOSEN_EVERY):
            self._choose()
        self._series.scan(tick, self.table, [p for p in self._chosen if self._known.get(p.pid) is p], read_at)

    def _recognise(self, process: Process, found: Stats, place: int, boot_time_s: float, tick: Tick) -> Process:
        """Update a process from its stat file, detecting PID reuse and exec."""
        numbers, name = found.numbers[place], found.names[place].decode("utf-8", "replace")
        start, program = int(numbers[START]), (int(numbers[START_STACK]), int(numbers[ARG_START]))
        if process.start != start:
            if process.start >= 0:  # the pid means another process now
                self._forget(process)
                files = process.stat, process.schedstat
                process = Process(process.pid, -1, *files, first_seen=tick.number, text=process.text)
            process.start, process.started = start, boot_time_s + start / KERNEL_TICKS
            self._fresh.append(process)
        elif (program, name) != (process.program, process.name):
            self.looked_at.append(process)
        process.program, process.name, process.state = program, name, found.states[place]
        return process

    def _read_stats(self, tick: Tick) -> _Read:
        """Read the stat files of known processes, then of new ones."""
        read = _Read([], [], [], [])

        def take(process: Process, text: bytes, row: int) -> None:
            if text != process.text:
                process.text = text
                read.changed.append(len(read.alive))
                read.texts.append(text)
            read.alive.append(process)
            read.before.append(row)

        threads, chosen = self.table.numbers[:, THREADS].tolist(), set(self._chosen)
        for row, process in enumerate(self._known.values()):
            may_sleep = self._knows_who_slept and threads[row] == 1 and process not in chosen
            try:
                asleep = may_sleep and (tick.number + process.pid) % SLOW and process.has_slept()
                text = process.text if asleep else process.stat.read()
            except OSError:  # ESRCH: it died. (ENOENT if it is not kept.)
                text = b""
            if text:
                take(process, text, row)
            else:
                process.close()
                self._forget(process)
        answering = {process.pid for process in read.alive}
        for name in os.listdir(self._root):
            if not name.isdigit() or int(name) in answering:
                continue
            process = Process.found(self._root, int(name), self._fds, tick.number)
            try:
                take(process, process.stat.read(), -1)
            except OSError:  # vanished between the listing and now
                process.close()
        return read

    def _without_odd_ones(self, read: _Read, found: Stats) -> tuple[list[Process], Places, Places]:
        odd = {read.changed[place] for place in range(len(read.texts)) if place not in set(found.good)}
        for row in odd:
            read.alive[row].close()
            self._forget(read.alive[row])
        rows = [row for row in range(len(read.alive)) if row not in odd]
        changed = set(read.changed)
        return (
            [read.alive[row] for row in rows],
            np.array([read.before[row] for row in rows], np.intp),
            np.array([place for place, row in enumerate(rows) if row in changed], np.intp),
        )

    def _forget(self, process: Process) -> None:
        self.gone.append(process)
        if process.container is not None:
            process.container.pids.pop(process.pid, None)

    def _find_container(self, process: Process, container_of: Callable[[str], Container | None]) -> None:
        try:
            with open(f"{self._root}/{process.pid}/cgroup", "rb") as file:
                found = container_of(file.read(65_536).decode("utf-8", "surrogateescape"))
        except OSError:  # dead already: the next tick will notice
            return
        if process.container is not None and process.container is not found:
            process.container.pids.pop(process.pid, None)
        process.container = found
        if found is not None:
            found.pids[process.pid] = process.started

    def _choose(self) -> None:
        """Choose the processes that get series: half by recent CPU time, half by memory, plus manor's daemons."""
        processes, numbers = self.table.processes, self.table.numbers
        cpu = (numbers[:, UTIME] + numbers[:, STIME]).tolist()
        used = np.array(
            [now - (one.cpu_marks[0] if one.cpu_marks else 0) for now, one in zip(cpu, processes, strict=True)]
        )
        for process, now in zip(processes, cpu, strict=True):
            process.cpu_marks = (*process.cpu_marks[1 - CPU_MARKS :], now)
        half = self._most // 2
        wanted = dict.fromkeys(np.argsort(-used, kind="stable")[:half].tolist())
        for row in np.argsort(-numbers[:, RSS], kind="stable").tolist():
            if len(wanted) >= self._most:
                break
            wanted[row] = None
        own = os.getpid()
        always = [one for one in processes if one.pid == own or (one.name in ALWAYS and one.container is not None)][:3]
        chosen = dict.fromkeys([*always, *self._admit([processes[row] for row in wanted])])
        before = [one for one in self._chosen if self._known.get(one.pid) is one]
        room = max(0, self._most - len(chosen))
        self._chosen = [*chosen, *[one for one in before if one not in chosen][:room]]

    def _admit(self, ranked: list[Process]) -> list[Process]:
        """Rate-limit new series, which outlive their process and could otherwise fill the store."""
        if not self._chosen:
            return ranked
        self._admissions = min(self._most, self._admissions + self._admissions_per_round)
        admitted = set(self._chosen)
        for process in ranked:
            reserve = self._most // 2 if len(process.cpu_marks) < 2 else 0  # kept for those that survive a round
            if process not in admitted and self._admissions >= reserve + 1:
                self._admissions -= 1
                admitted.add(process)
        return [process for process in ranked if process in admitted]

    # -- /v1/processes -------------------------------------------------------------------------------------------------

    def described(self, *, hide_command_lines: bool) -> list[dict[str, object]]:
        """Return all processes as documents, reading the expensive fields on demand."""
        found, with_secrets = [], _instances_with_secret_arguments()
        for process, numbers in zip(*self.table, strict=True):
            row = numbers.tolist()
            path = f"{self._root}/{process.pid}"
            written = _disk_bytes(path)
            instance = process.container.lithos.get("instance_name") if process.container is not None else None
            is_hidden = hide_command_lines or instance in with_secrets
            words = _text(f"{path}/cmdline", COMMAND_LINE_BYTES_MAX).split("\0") if not is_hidden else []
            found.append(
                {
                    "pid": process.pid,
                    "ppid": row[PPID],
                    "uid": _uid(path),
                    "name": process.name,
                    "cmdline": [process.name] if is_hidden else words[:-1] if words[-1:] == [""] else words,
                    "state": process.state,
                    "threads": row[THREADS],
                    "container": process.container.name if process.container is not None else None,
                    "started": round(process.started * 1000),
                    "cpu_seconds": (row[UTIME] + row[STIME]) / KERNEL_TICKS,
                    "rss": row[RSS] * PAGE_BYTES,
                    "vsize": row[VSIZE],
                    "read_bytes": written[0] if written else None,
                    "written_bytes": written[1] if written else None,
                }
            )
        return found


def _text(path: str, most: int) -> str:
    try:
        with open(path, "rb") as file:
            return file.read(most).decode("utf-8", "replace")
    except OSError:
        return ""


def _uid(path: str) -> int | None:
    try:
        return os.stat(path).st_uid
    except OSError:
        return None


def _instances_with_secret_arguments() -> set[str]:
    marks = glob.glob("*/secret-arguments", root_dir=LITHOS_CONTAINERS)
    return {mark.rpartition("+")[0].replace("+", "/", 1) for mark in marks}


def _disk_bytes(path: str) -> tuple[int, int] | None:
    """Return bytes read and written, or None without permission."""
    text = _text(f"{path}/io", 1024)
    facts = dict(line.split(": ") for line in text.splitlines() if ": " in line)
    return (int(facts["read_bytes"]), int(facts["write_bytes"])) if "write_bytes" in facts else None


class _Series:
    """The series of the processes that have some."""

    NAMES: Final = (
        "process_cpu_seconds_total", "process_resident_memory_bytes", "process_virtual_memory_bytes",
        "process_threads", "process_start_time_seconds", "process_disk_read_bytes_total",
        "process_disk_written_bytes_total",
    )  # fmt: skip

    def __init__(self, root: str) -> None:
        self._root = root
        self._outlet, self._open_files = SeriesWriter(), SeriesWriter()
        self._known: dict[tuple[Process, str, Container | None], tuple[Columns, Columns]] = {}
        self._columns = self._fd_columns = NO_COLUMNS
        self._disk: dict[Process, tuple[float, tuple[float, float]]] = {}  # by process: CPU time then, bytes

    def scan(self, tick: Tick, table: Table, chosen: Sequence[Process], read_at: int) -> None:
        rows = {process: row for row, process in enumerate(table.processes)}
        numbers = table.numbers[[rows[process] for process in chosen]]
        keys = [(process, process.name, process.container) for process in chosen]
        if keys != list(self._known):
            self._known = {key: self._known.get(key) or _columns(key[0]) for key in keys}
            self._columns = JoinedColumns([columns for columns, _ in self._known.values()])
            self._fd_columns = JoinedColumns([columns for _, columns in self._known.values()])
        values = np.empty((len(chosen), len(self.NAMES)))
        values[:, 0] = (numbers[:, UTIME] + numbers[:, STIME]) / KERNEL_TICKS
        values[:, 1] = numbers[:, RSS] * PAGE_BYTES
        values[:, 2] = numbers[:, VSIZE]
        values[:, 3] = numbers[:, THREADS]
        values[:, 4] = [process.started for process in chosen]
        values[:, 5:7] = self._disk_bytes(chosen, values[:, 0])
        flat = values.ravel()
        self._outlet.put(tick, self._columns, flat, ~np.isnan(flat), read_at)
        if tick.is_due(1):
            counts = np.array([_open_files(f"{self._root}/{process.pid}/fd") for process in chosen], np.float64)
            self._open_files.put(tick, self._fd_columns, counts, ~np.isnan(counts))

    def _disk_bytes(self, chosen: Iterable[Process], cpu: Floats) -> Floats:
        """Return I/O counters, read again only for processes that have used CPU."""
        found = {}
        for process, now in zip(chosen, cpu.tolist(), strict=True):
            known = self._disk.get(process)
            if known is None or known[0] != now:
                read = _disk_bytes(f"{self._root}/{process.pid}")
                known = now, (float("nan"), float("nan")) if read is None else (float(read[0]), float(read[1]))
            found[process] = known
        self._disk = found
        return np.array([numbers for _, numbers in found.values()]).reshape(-1, 2)


def _columns(process: Process) -> tuple[Columns, Columns]:
    """Its series, and the slow one."""
    members = process.container.labels_of_members if process.container is not None else {}
    labels = {"job": "process", "pid": str(process.pid), "command": process.name, **members}
    shared = labels_of("", labels)  # one set of pairs for all its series; `__name__` sorts before them
    *fast, slow = [((NAME, name), *shared) for name in (*_Series.NAMES, "process_open_fds")]
    return Columns(fast), Columns([slow], SLOW)


def _open_files(path: str) -> float:
    """Use the directory's size on Linux 6.2 and later; count its entries on older kernels."""
    try:
        return float(os.stat(path).st_size or len(os.listdir(path)))
    except OSError:
        return float("nan")
