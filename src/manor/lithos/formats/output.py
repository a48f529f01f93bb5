"""What processes wrote: where it lies, and its lines with their times.

    LOG_DIR/output/SANDBOX/PROCESS.N.log      what instance N wrote; older parts are .log.1, .log.2, ...
    LOG_DIR/output/SANDBOX/cmd.NAME.log       all runs of a command
    LOG_DIR/output/SANDBOX/PROCESS.N.times    lines `BYTES MS`: how long the log was when; rotated with it

Theory of operation. A log is cut to nothing while processes write to it, so neither its name nor its inode says which
part one has been reading. Its `.times` is always renamed: whoever keeps that open finds his part again by it.
"""

from __future__ import annotations

import bisect
import contextlib
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

from manor.lithos.formats.field_types import COMMAND_PREFIX, InstanceName

JOURNAL: Final = "journal"  # in place of the path of a log
LOG_SUFFIX: Final = ".log"
TIMES_SUFFIX: Final = ".times"
PARTS_MAX: Final = 101  # the highest `output-count`, and the present one
LINE_BYTES_MAX: Final = 65_536  # what is longer comes in pieces
BLOCK_BYTES: Final = 2**20
NOTHING_THERE: Final = (FileNotFoundError, BlockingIOError)
TRIES_MAX: Final = 10  # a rotation takes milliseconds


class Written(NamedTuple):
    """The output of an instance, `shop/web.0`, or of all runs of a command, `shop/cmd.migrate`."""

    name: str
    path: Path


def output_files(directory: Path, sandbox: str, process: str | None = None) -> list[Written]:
    """Of a sandbox, or of one process of it (`cmd.NAME`: a command). directory: `Places.output`. None there: empty."""
    found = []
    with contextlib.suppress(FileNotFoundError):
        for path in sorted((directory / sandbox).iterdir()):
            name = path.name.removesuffix(LOG_SUFFIX)
            stem, _, index = name.rpartition(".")
            own = name if name.startswith(COMMAND_PREFIX) and not index.isdecimal() else stem
            if path.name.endswith(LOG_SUFFIX) and not path.name.startswith(".") and process in (None, own):
                found.append(Written(f"{sandbox}/{name}", path))
    return found


def log_of(name: InstanceName, output_to: str, directory: Path) -> str:
    """The log of an instance or command, or JOURNAL."""
    if output_to == JOURNAL:
        return JOURNAL
    own = name.process if name.is_command else f"{name.process}.{name.index}"
    return f"{directory}/{name.sandbox}/{own}{LOG_SUFFIX}"  # asked for each instance whenever one changes


def part(path: Path, number: int) -> Path:
    """The log or the times of one part; 0 is the present one."""
    return path.with_name(f"{path.name}.{number}") if number else path


def times_of(log: Path) -> Path:
    return log.with_name(log.name.removesuffix(LOG_SUFFIX) + TIMES_SUFFIX)


class Line(NamedTuple):
    """at: ms since 1970."""

    at: int
    text: str


class OutputReader:
    """Reads the lines of one log, older parts first, and then what is added: call `read` again and again."""

    def __init__(self, log: Path, *, since: int = 0, last: int | None = None) -> None:
        """since: ms since 1970. last: begin so many lines before the end."""
        self._log = log
        self._times: _Times | None = None
        self._offset = 0
        self._rest = b""  # of a line that is not finished
        number = next((n for n in reversed(range(PARTS_MAX)) if part(times_of(log), n).exists()), 0)
        while number > 0 and since and _ended_before(log, number, since):
            number -= 1
        self._enter(number)
        if since and self._times is not None:
            self._offset = _line_start(part(log, number), self._times.before(since))
        if last is not None:
            self._keep_last(number, last)

    def read(self) -> list[Line]:
        """The next lines, at most about a MiB of them; empty when there are none for now."""
        for _ in range(TRIES_MAX):
            number = self._number()
            if number is None:
                return []
            block = _read(part(self._log, number), self._offset)
            if self._number() != number:
                continue  # rotated meanwhile: who knows what was read
            self._offset += len(block)
            if block:
                return self._lines(block)
            if number == 0:
                return []
            unfinished = self._lines(b"\n") if self._rest else []
            self._enter(number - 1)
            if unfinished:
                return unfinished
        return []

    def _number(self) -> int | None:
        """Of the part we are in. Where it has been removed meanwhile, the oldest follows; None: nothing is there."""
        if self._times is None:
            self._enter(0)
            return None if self._times is None else 0
        oldest = None
        for number in range(PARTS_MAX):
            inode = _inode(part(times_of(self._log), number))
            if inode == self._times.inode:
                return number
            if inode is not None:
                oldest = number
            elif number:
                break
        if oldest is not None:
            self._enter(oldest)
        return oldest

    def _enter(self, number: int) -> None:
        self._times = _Times.open(self._log, number)
        self._offset, self._rest = 0, b""

    def _keep_last(self, number: int, count: int) -> None:
        """Go on to where that many lines are left."""
        for later in range(number + 1):
            least = self._offset if later == number else 0
            offset, found = _last_lines(part(self._log, later), count, least)
            count -= found
            if count <= 0 or later == number:
                self._enter(later)
                self._offset = offset
                return

    def _lines(self, block: bytes) -> list[Line]:
        assert self._times is not None
        self._times.update()
        now, end = time.time_ns() // 1_000_000, self._offset - len(self._rest) - len(block)
        found = []
        *whole, rest = (self._rest + block).split(b"\n")
        for text in whole:
            end += len(text) + 1
            found.append(Line(self._times.at(end) or now, text.decode(errors="replace")))
        while len(rest) > LINE_BYTES_MAX:
            piece, rest = rest[:LINE_BYTES_MAX], rest[LINE_BYTES_MAX:]
            found.append(Line(now, piece.decode(errors="replace")))
        self._rest = rest
        return found


class _Times:
    """One `.times` file, kept open: (BYTES, MS) in order."""

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self._read = 0
        self._bytes: list[int] = []
        self._ms: list[int] = []
        self.inode = os.fstat(fd).st_ino
        self.update()

    @classmethod
    def open(cls, log: Path, number: int) -> _Times | None:
        try:
            return cls(os.open(part(times_of(log), number), os.O_RDONLY | os.O_CLOEXEC))
        except FileNotFoundError:
            return None

    def __del__(self) -> None:
        os.close(self._fd)

    def update(self) -> None:
        """What was added since."""
        while block := os.pread(self._fd, BLOCK_BYTES, self._read):
            whole = block[: block.rfind(b"\n") + 1]
            if not whole:
                return
            self._read += len(whole)
            for line in whole.splitlines():
                length, _, at = line.partition(b" ")
                if length.isdigit() and at.isdigit():
                    self._bytes.append(int(length))
                    self._ms.append(int(at))

    @property
    def end(self) -> int:
        return self._ms[-1] if self._ms else 0

    def at(self, length: int) -> int | None:
        """When the log was first seen to be so long."""
        index = bisect.bisect_left(self._bytes, length)
        return self._ms[index] if index < len(self._ms) else None

    def before(self, at: int) -> int:
        """How long the log was when it was last looked at before this moment."""
        index = bisect.bisect_left(self._ms, at)
        return self._bytes[index - 1] if index else 0


def _ended_before(log: Path, number: int, at: int) -> bool:
    times = _Times.open(log, number)
    return times is None or times.end < at


def _inode(path: Path) -> int | None:
    try:
        return path.stat().st_ino
    except FileNotFoundError:
        return None


def _read(path: Path, offset: int) -> bytes:
    with contextlib.suppress(*NOTHING_THERE), open(path, "rb", opener=_without_waiting) as file:
        return os.pread(file.fileno(), BLOCK_BYTES, offset)
    return b""


def _without_waiting(path: str, flags: int) -> int:
    """For a process that has taken a lease of its log (fcntl(2)) and does not give it back."""
    return os.open(path, flags | os.O_NONBLOCK)


def _blocks_backwards(fd: int, end: int, least: int) -> Iterator[tuple[int, bytes]]:
    while end > least:
        start = max(least, end - LINE_BYTES_MAX)
        yield start, os.pread(fd, end - start, start)
        end = start


def _line_start(path: Path, offset: int) -> int:
    """Where the line begins that goes on at this offset, or a piece of it."""
    least = max(0, offset - LINE_BYTES_MAX)
    with contextlib.suppress(*NOTHING_THERE), open(path, "rb", opener=_without_waiting) as file:
        return least + os.pread(file.fileno(), offset - least, least).rfind(b"\n") + 1
    return 0


def _last_lines(path: Path, count: int, least: int) -> tuple[int, int]:
    """Where the last `count` lines begin, not before `least`, and how many they are.

    A process may make its log as long as it likes, by a hole and in no time: what has no end counts piece by piece.
    """
    found = 0
    with contextlib.suppress(*NOTHING_THERE), open(path, "rb", opener=_without_waiting) as file:
        end = os.fstat(file.fileno()).st_size
        if count == 0:
            return end, 0
        for start, block in _blocks_backwards(file.fileno(), end, least):
            at, before = len(block), found
            while (at := block.rfind(b"\n", 0, at)) >= 0:
                if start + at + 1 == end:
                    continue  # the end of the last line, not the beginning of one
                found += 1
                if found == count:
                    return start + at + 1, found
            if found == before and start > least:
                found += 1
                if found == count:
                    return start, found
        found += end > least
    return least, found
