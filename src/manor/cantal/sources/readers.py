"""Building blocks of metric sources: cached file descriptors, cached label sets and stale markers.

Kernel files stay open and are reread at offset 0, at a third of the cost of reopening. A dead process's descriptor
fails with ESRCH, which avoids races with PID reuse. Values are parsed when the file's text changes, and labels only
when its shape does, so the steady state does no per-series work.
"""

from __future__ import annotations

import errno
import os
import resource
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

import numpy as np

from manor.cantal.promql.arrays import STALE_BITS, Floats, Labels, Mask
from manor.cantal.store.series import NO_IDS, Columns, Ids, SeriesTable

READ_BYTES: Final = 4096  # what most files of /proc fit in
READ_BYTES_MAX: Final = 16 << 20
KEPT_SHARE: Final = 0.8  # of the limit on open files; the rest is for sockets and whatever is opened briefly
SLOW: Final = 5  # ticks between reads of slowly changing sources
ALIGNED_WITHIN_MS: Final = 5  # wake-up jitter is rounded away, because evenly spaced samples are faster to query
ENDED: Final = np.array([STALE_BITS], np.uint64).view(np.float64)[0]
NOT_A_NUMBER: Final = float("nan")


class Descriptors:
    """The budget of file descriptors that may stay open."""

    def __init__(self, kept_max: int | None = None) -> None:
        self.left = int(resource.getrlimit(resource.RLIMIT_NOFILE)[0] * KEPT_SHARE) if kept_max is None else kept_max

    def take(self, count: int = 1) -> bool:
        """Reserve descriptors. On False the caller must reopen its file for each read."""
        if self.left < count:
            return False
        self.left -= count
        return True

    def give_back(self, count: int = 1) -> None:
        self.left += count


class CachedFile:
    """A file whose `read` returns its current content or raises OSError (ESRCH, ENODEV if its subject is gone)."""

    __slots__ = ("_descriptors", "_fd", "path")

    def __init__(self, path: str, descriptors: Descriptors) -> None:
        self.path = path
        self._descriptors = descriptors
        self._fd = -1

    def read(self) -> bytes:
        if self._fd >= 0:
            return self._read(self._fd)
        fd = os.open(self.path, os.O_RDONLY | os.O_CLOEXEC)
        if self._descriptors.take():
            self._fd = fd
            return self._read(fd)
        try:
            return self._read(fd)
        finally:
            os.close(fd)

    def close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1
            self._descriptors.give_back()

    def _read(self, fd: int) -> bytes:
        data = os.pread(fd, READ_BYTES, 0)
        if len(data) < READ_BYTES // 2:
            return data
        # The kernel returns only the whole lines that fit into a page, so a short read is not yet the end.
        content = bytearray(data)
        while len(content) < READ_BYTES_MAX and (data := os.pread(fd, 16 * READ_BYTES, len(content))):
            content += data
        return bytes(content)


class Tick:
    """The samples collected by one scan."""

    def __init__(self, table: SeriesTable, number: int, time_ms: int, clock: Callable[[], int] | None = None) -> None:
        self.table = table
        self.number = number  # counts passes from 1
        self.time_ms = time_ms
        self.now = clock or (lambda: time_ms)
        self._read_at: list[int] = []
        self._ids: list[Ids] = []
        self._values: list[Floats] = []
        self._ended: list[Ids] = []

    def put(self, ids: Ids, values: Floats, read_at: int | None = None) -> None:
        """Add samples that were read at `read_at` (Unix ms), by default just now."""
        if not len(ids):
            return
        self._read_at.append(self.now() if read_at is None else read_at)
        self._ids.append(ids)
        self._values.append(values)

    def end(self, ids: Ids) -> None:
        """Mark series stale, unless this tick also has a sample for them."""
        if len(ids):
            self._ended.append(ids)

    def is_due(self, phase: int, period: int = SLOW) -> bool:
        """Return whether a slow source should be read. All are read at the first tick."""
        return self.number == 1 or (self.number + phase) % period == 0

    def found(self) -> tuple[Ids, Floats]:
        """Return all ids and values, stale markers first."""
        return self._row(range(len(self._ids)), np.concatenate([NO_IDS, *self._ended]))

    def rows(self, after: int, tolerance_ms: int) -> Iterator[tuple[int, Ids, Floats]]:
        """Group the samples into store rows by the time they were read. Timestamps are later than `after`.

        A scan normally yields one row. If it stalls for more than `tolerance_ms`, the later samples start a new one.
        """
        groups: list[tuple[int, list[int]]] = []
        now = self.now()
        for batch in sorted(range(len(self._ids)), key=self._read_at.__getitem__):
            read_at = min(self._read_at[batch], now)
            if 0 <= read_at - self.time_ms <= ALIGNED_WITHIN_MS:
                read_at = self.time_ms
            if not groups or read_at - groups[-1][0] > tolerance_ms:
                groups.append((max(read_at, after + 1), []))
            groups[-1][1].append(batch)
        ended = np.concatenate([NO_IDS, *self._ended])
        if len(ended) and len(groups) > 1:
            ended = ended[~np.isin(ended, np.concatenate(self._ids), kind="table")]
        for time_ms, batches in groups:
            yield time_ms, *self._row(batches, ended)
            ended = NO_IDS

    def _row(self, batches: Sequence[int], ended: Ids) -> tuple[Ids, Floats]:
        ids = np.concatenate([ended, *(self._ids[batch] for batch in batches)])
        values = np.concatenate([np.full(len(ended), ENDED), *(self._values[batch] for batch in batches)])
        known = ids >= 0
        return (ids, values) if known.all() else (ids[known], values[known])


class SeriesWriter:
    """Writes one source's samples and marks series stale when they disappear."""

    __slots__ = ("_columns", "_present")

    def __init__(self) -> None:
        self._columns = NO_COLUMNS
        self._present: Mask | None = None

    def put(
        self, tick: Tick, columns: Columns, values: Floats, present: Mask | None = None, read_at: int | None = None
    ) -> None:
        read_at = tick.now() if read_at is None else read_at
        ids = columns.ids(tick.table)
        changed = columns is not self._columns or (
            present is not self._present
            and (present is None or self._present is None or not np.array_equal(present, self._present))
        )
        kept = ids if present is None else ids[present]
        if changed:
            if self._columns is not NO_COLUMNS:  # a new container has dozens of sources, and nothing to end
                tick.end(np.setdiff1d(self._ids(tick), kept, assume_unique=True))
            self._columns, self._present = columns, present
        tick.put(kept, values if present is None else values[present], read_at)

    def end(self, tick: Tick) -> None:
        """Mark all series stale."""
        tick.end(self._ids(tick))
        self._columns, self._present = NO_COLUMNS, None

    def _ids(self, tick: Tick) -> Ids:
        ids = self._columns.ids(tick.table)
        return ids if self._present is None else ids[self._present]


NO_COLUMNS: Final = Columns(())


class Reading(NamedTuple):
    """Parsed values. Equal shapes mean the same series in the same order. NaN means absent."""

    shape: Hashable
    numbers: Floats


class FileSource(NamedTuple):
    """Files that are read together, with their parser and labels. A label set of None drops the value."""

    paths: tuple[str, ...]
    parse: Callable[..., Reading]  # a text for each path
    labels: Callable[[Any], Sequence[Labels | None]]
    period: int = 1
    steady: str = ""  # name prefix of counters whose small backward jumps are ignored
    sparse: bool = False  # numbers may be missing


STEADY_WITHIN: Final = 3.0
GONE: Final = frozenset({errno.ENOENT, errno.ENODEV, errno.ESRCH, errno.ENOTDIR})


class SourceReader:
    """Reads one `FileSource` at each tick."""

    __slots__ = (
        "_columns",
        "_extra",
        "_files",
        "_kept",
        "_last",
        "_outlet",
        "_phase",
        "_present",
        "_shape",
        "_source",
        "_steady",
        "_texts",
        "failed",
    )

    def __init__(
        self, source: FileSource, root: str, descriptors: Descriptors, extra: Mapping[str, str], phase: int = 0
    ) -> None:
        """`extra` labels are on every series of the source."""
        self._source = source
        self._extra = extra
        self._files = [CachedFile(os.path.join(root, path), descriptors) for path in source.paths]
        self._phase = phase
        self._outlet = SeriesWriter()
        self._shape: Hashable = NO_SHAPE
        self._kept: Mask | None = None  # which numbers are samples; None: all
        self._columns = NO_COLUMNS
        self._steady: Mask | None = None
        self._texts: list[bytes] | None = None  # those that `_last` was parsed from
        self._last: Floats = _NO_NUMBERS
        self._present: Mask | None = None
        self.failed: str | None = None  # why the text could not be understood

    def scan(self, tick: Tick) -> bool:
        """Read the source; return False if it is gone. A parse error yields no samples and sets `failed`."""
        source = self._source
        if source.period > 1 and self._shape is not NO_SHAPE and not tick.is_due(self._phase, source.period):
            return True
        try:
            texts = [file.read() for file in self._files]
            read_at = tick.now()
        except OSError as error:
            if error.errno in GONE:
                self.close(tick)
                return False
            return True
        if texts != self._texts:
            self._texts = None
            try:
                self._parse(texts)
            except (ValueError, IndexError, KeyError, TypeError) as error:
                self.failed = f"{self._files[0].path}: {error}"
                return True
            self._texts, self.failed = texts, None
        self._outlet.put(tick, self._columns, self._last, self._present, read_at)
        return True

    def close(self, tick: Tick) -> None:
        self._outlet.end(tick)
        for file in self._files:
            file.close()

    def _parse(self, texts: list[bytes]) -> None:
        shape, numbers = self._source.parse(*texts)
        if shape != self._shape:
            self._learn(shape)
        if self._kept is not None:
            numbers = numbers[self._kept]
        if self._steady is not None and len(self._last) == len(numbers):
            fell = self._last - numbers
            numbers = np.where(self._steady & (fell > 0) & (fell < STEADY_WITHIN), self._last, numbers)
        self._last = numbers
        self._present = ~np.isnan(numbers) if self._source.sparse else None

    def _learn(self, shape: Hashable) -> None:
        found = self._source.labels(shape)
        kept = np.array([one is not None for one in found], bool)
        self._kept = None if kept.all() else kept
        self._columns = Columns([_with(one, self._extra) for one in found if one is not None], self._source.period)
        if self._source.steady:
            names = [dict(labels)["__name__"] for labels in self._columns.labels]
            self._steady = np.array([name.startswith(self._source.steady) for name in names], bool)
        self._last = _NO_NUMBERS
        self._shape = shape


NO_SHAPE: Final = object()
_NO_NUMBERS: Final = np.zeros(0)


def _with(labels: Labels, extra: Mapping[str, str]) -> Labels:
    return tuple(sorted((*labels, *extra.items())))


def floats(words: Iterable[bytes | str]) -> Floats:
    return np.array([float(word) for word in words])


def text_of(name: bytes) -> str:
    """A name of the kernel's as text; interface names may be any bytes."""
    return name.decode("utf-8", "replace")
