"""The log files of containers, and a reader that follows them across log rotation.

    LOG_DIR/output/SANDBOX/PROCESS.N.log      output of instance N; rotated parts are .log.1, .log.2, ...
    LOG_DIR/output/SANDBOX/cmd.NAME.log       output of all runs of a command
    LOG_DIR/output/SANDBOX/PROCESS.N.times    lines `BYTES MS`: the log's size at a time; rotated with the log

A live log is rotated by copying and truncating, so neither its name nor its inode identifies a part. Its `.times` file
is always renamed, so a reader keeps that file open and finds its part again by that inode.
"""

from __future__ import annotations

import bisect
import codecs
import contextlib
import functools
import itertools
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

from manor.host.lithos_files.field_types import COMMAND_PREFIX, InstanceName

JOURNAL: Final = "journal"  # in place of the path of a log
LOG_SUFFIX: Final = ".log"
TIMES_SUFFIX: Final = ".times"
PARTS_MAX: Final = 101  # the highest `output-count`, plus the live log
LINE_BYTES_MAX: Final = 65_536  # a longer line may be returned in pieces
BLOCK_BYTES: Final = 2**20
SEARCH_LINES: Final = 64  # a search tests this many lines at once
NOTHING_THERE: Final = (FileNotFoundError, BlockingIOError)
TRIES_MAX: Final = 10  # a rotation takes milliseconds
_WINDOW_ENTRIES: Final = 512
_TIMES_BLOCK_BYTES: Final = 4096


class Written(NamedTuple):
    """The output of an instance, `shop/web.0`, or of all runs of a command, `shop/cmd.migrate`."""

    name: str
    path: Path


def output_files(directory: Path, sandbox: str, process: str | None = None) -> list[Written]:
    """List the logs of a sandbox, or of one process (`cmd.NAME` for a command). `directory` is `Places.output`."""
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
    """Return the log of an instance or command, or JOURNAL."""
    if output_to == JOURNAL:
        return JOURNAL
    own = name.process if name.is_command else f"{name.process}.{name.index}"
    return f"{directory}/{name.sandbox}/{own}{LOG_SUFFIX}"  # called often, and pathlib is slow


def part(path: Path, number: int) -> Path:
    """Return the path of a rotated `.log` or `.times` file; 0 is the live one."""
    return path.with_name(f"{path.name}.{number}") if number else path


@functools.lru_cache(maxsize=4096)
def times_of(log: Path) -> Path:
    return log.with_name(log.name.removesuffix(LOG_SUFFIX) + TIMES_SUFFIX)


class Line(NamedTuple):
    """A line without its line ending. `at` is in ms since 1970."""

    at: int
    text: str


class Piece(NamedTuple):
    """A line, or with `partial` a part of one that the next piece continues."""

    at: int
    text: str
    partial: bool


def first_time(log: Path, number: int) -> int | None:
    """Return when one part of a log was first written to, in ms since 1970; None if there is no such part."""
    times = _Times.open(log, number)
    return None if times is None else times.at(0)


class OutputReader:
    """Reads one log, oldest part first, and then follows it. Call `read` repeatedly."""

    def __init__(self, log: Path, *, since: int = 0, last: int | None = None) -> None:
        """Start at the time `since` (ms since 1970), and at most `last` lines before the end."""
        self._log = log
        self._times: _Times | None = None
        self._offset = 0
        self._rest = b""  # the text after the last newline
        self._rest_at = 0
        self._grew_at = 0.0
        self._gap = False
        self.skipped = False  # whether `last` left anything out
        number = _oldest_part(log)
        while number > 0 and since and _ended_before(log, number, since):
            number -= 1
        self._enter(number)
        if since and self._times is not None:
            self._offset = _line_start(part(log, number), self._times.before(since))
        if last is not None:
            self._keep_last(number, last)

    def read(self) -> list[Line]:
        """Return the next lines, at most about 1 MiB; an empty list at the current end of the log."""
        return [Line(piece.at, piece.text) for piece in self.read_pieces()]

    def read_pieces(self, wanted: Callable[[str], bool] | None = None, *, margin: int = 1) -> list[Piece]:
        """Return the next lines like `read`, with partial ones marked.

        Args:
            wanted: speeds up searches. Of a run of lines that it rejects, only `margin` at each end are returned.
        """
        for _ in range(TRIES_MAX + 2 * PARTS_MAX):
            number = self._number()
            if number is None:
                break
            block = _read_part(self._log, number, self._offset)
            if self._number() != number:
                continue  # rotated meanwhile, so the block may belong to another part
            if block:
                self._offset += len(block)
                self._grew_at = time.monotonic()
                if pieces := self._split(block, wanted, margin, _written_by(part(self._log, number))):
                    return pieces
            elif number == 0 or (following := _next_times(self._log, number)) is None:
                break
            elif self._number() == number:
                self._times, self._offset = following, 0  # `_rest` stays: rotation may cut a line in two
        return []

    def read_unfinished(self, idle_s: float = 0.0) -> list[Piece]:
        """At the end of the log: return the text after the last newline, if nothing was added for `idle_s`."""
        if not self._rest or time.monotonic() - self._grew_at < idle_s:
            return []
        piece = self._take_partial(len(self._rest))
        return [piece] if piece.text else []

    def take_gap(self) -> bool:
        """Return whether rotation has deleted the part being read since the last call."""
        gap, self._gap = self._gap, False
        return gap

    def _number(self) -> int | None:
        """Return the current number of the part being read. If it was deleted, continue with the oldest one."""
        if self._times is None:
            self._enter(0, self._rest)
            return None if self._times is None else 0
        oldest = None
        for number in range(PARTS_MAX):  # during a rotation the numbers have a hole
            inode = _inode(part(times_of(self._log), number))
            if inode == self._times.inode:
                return number
            if inode is not None:
                oldest = number
        if oldest is not None:
            self._gap = True
            self._enter(oldest)
        return oldest

    def _enter(self, number: int, rest: bytes = b"") -> None:
        self._times = _Times.open(self._log, number)
        self._offset, self._rest = 0, rest

    def _keep_last(self, number: int, count: int) -> None:
        """Seek forward until `count` lines are left."""
        for later in range(number + 1):
            least = self._offset if later == number else 0
            offset, found = _last_lines(part(self._log, later), count, least)
            count -= found
            if count <= 0 or later == number:
                self.skipped = later < number or offset > least
                self._enter(later)
                self._offset = offset
                return

    def _split(self, block: bytes, wanted: Callable[[str], bool] | None, margin: int, latest: int) -> list[Piece]:
        """Split a block into timestamped pieces, and keep its unfinished line.

        `latest` is the time of lines that the `.times` file does not cover.
        """
        assert self._times is not None
        self._times.update()
        data = self._rest + block
        *lines, self._rest = data.split(b"\n")
        self._rest_at = self._times.at(self._offset) or latest
        found = []
        for end, run in _candidates(lines, self._offset - len(data), wanted, margin):
            for line in run:
                end += len(line) + 1
                at = self._times.at(end) or latest
                found.append(Piece(at, line.rstrip(b"\r").decode(errors="replace"), False))
        while len(self._rest) > LINE_BYTES_MAX:
            found.append(self._take_partial(LINE_BYTES_MAX))
        return found

    def _take_partial(self, size: int) -> Piece:
        """Remove up to `size` bytes from the unfinished line, without splitting a UTF-8 character."""
        text, used = codecs.utf_8_decode(self._rest[:size], "replace", False)
        self._rest = self._rest[used:]
        return Piece(self._rest_at, text, True)


class _Entry(NamedTuple):
    length: int
    at: int


class _Times:
    """One `.times` file, kept open. It can have an entry for each line, so only a window of it is in memory."""

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self.inode = os.fstat(fd).st_ino
        self._size = -1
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
        """Take in the entries appended since the last call."""
        size = os.fstat(self._fd).st_size
        if size != self._size:
            self._size = size
            self._window = self._read_window(lambda _: True)
            self._last = self._window[-1]

    @property
    def end(self) -> int:
        return self._last.at

    def at(self, length: int) -> int | None:
        """Return when the log first reached this size."""
        if length > self._last.length:
            return None
        if not self._window[0].length < length <= self._window[-1].length:
            self._window = self._read_window(lambda entry: entry.length < length)
        index = bisect.bisect_left(self._window, (length,))
        return self._window[index].at if index < len(self._window) else None

    def before(self, at: int) -> int:
        """Return the last recorded size before this time."""
        window = self._read_window(lambda entry: entry.at < at)
        return max([0, *(entry.length for entry in window if entry.at < at)])

    def _read_window(self, is_early: Callable[[_Entry], bool]) -> list[_Entry]:
        """Search the file for the last early entry, and return it with its neighbours."""
        low, high = 0, self._size
        while high - low > _WINDOW_ENTRIES:  # in bytes, so that the window reaches past `high`
            middle = (low + high) // 2
            entry = next(self._entries(middle), None)
            if entry is not None and is_early(entry):
                low = middle
            else:
                high = middle
        window = list(itertools.islice(self._entries(low), _WINDOW_ENTRIES))
        return window if low else [_Entry(length=-1, at=0), *window]

    def _entries(self, offset: int) -> Iterator[_Entry]:
        """Yield the whole entries from an offset on."""
        rest = b"-" if offset else b""  # spoils a line that may be cut
        while block := os.pread(self._fd, _TIMES_BLOCK_BYTES, offset):
            offset += len(block)
            *lines, rest = (rest + block).split(b"\n")
            for line in lines:
                length, _, at = line.partition(b" ")
                if length.isdigit() and at.isdigit():
                    yield _Entry(int(length), int(at))


def _candidates(
    lines: list[bytes], offset: int, wanted: Callable[[str], bool] | None, margin: int
) -> Iterator[tuple[int, list[bytes]]]:
    """Yield the runs of lines that a search has to look at, each with its offset."""
    if wanted is None:
        yield offset, lines
        return
    chunks = (lines[at : at + SEARCH_LINES] for at in range(0, len(lines), SEARCH_LINES))
    for matches, group in itertools.groupby(chunks, lambda chunk: wanted(b"\n".join(chunk).decode(errors="replace"))):
        run = list(itertools.chain.from_iterable(group))
        end = offset + sum(map(len, run)) + len(run)
        if matches or len(run) <= 2 * margin:
            yield offset, run
        else:
            yield offset, run[:margin]
            yield end - sum(map(len, run[-margin:])) - margin, run[-margin:]
        offset = end


def _oldest_part(log: Path) -> int:
    """Return the number of the oldest rotated part, or 0.

    Parts are always scanned upwards, the way that a rotation moves them, so that none is missed.
    """
    times = times_of(log)
    return max((number for number in range(1, PARTS_MAX) if os.path.exists(f"{times}.{number}")), default=0)


def _next_times(log: Path, number: int) -> _Times | None:
    """Open the `.times` of the part that follows this one. During a rotation it still has a lower number."""
    found = None
    for lower in range(max(0, number - 2), number):
        found = _Times.open(log, lower) or found
    return found or next(filter(None, (_Times.open(log, lower) for lower in reversed(range(number)))), None)


def _read_part(log: Path, number: int, offset: int) -> bytes:
    """Read the part whose `.times` has this number. A rotation renames that file first, and the log a moment later."""
    path = part(log, number)
    if number and not path.exists() and not part(times_of(log), number - 1).exists():
        block = _read(part(log, number - 1), offset)
        if not path.exists():
            return block
    return _read(path, offset)


def _ended_before(log: Path, number: int, at: int) -> bool:
    times = _Times.open(log, number)
    return times is None or times.end < at


def _written_by(log: Path) -> int:
    """Return a time in ms by which the log had its present content. File times are coarse, so a second is added."""
    now = time.time_ns()
    with contextlib.suppress(FileNotFoundError):
        return min(now, log.stat().st_mtime_ns + 10**9) // 1_000_000
    return now // 1_000_000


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
    """Open without blocking on a file lease (fcntl(2)) that the container may hold."""
    return os.open(path, flags | os.O_NONBLOCK)


def _blocks_backwards(fd: int, end: int, least: int) -> Iterator[tuple[int, bytes]]:
    while end > least:
        start = max(least, end - LINE_BYTES_MAX)
        yield start, os.pread(fd, end - start, start)
        end = start


def _line_start(path: Path, offset: int) -> int:
    """Return the start of the line that contains this offset, at most LINE_BYTES_MAX back."""
    least = max(0, offset - LINE_BYTES_MAX)
    with contextlib.suppress(*NOTHING_THERE), open(path, "rb", opener=_without_waiting) as file:
        return least + os.pread(file.fileno(), offset - least, least).rfind(b"\n") + 1
    return 0


def _last_lines(path: Path, count: int, least: int) -> tuple[int, int]:
    """Return where the last `count` lines begin, not before `least`, and how many they are.

    A log can be a huge sparse file, so each block without a newline counts as a line.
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
