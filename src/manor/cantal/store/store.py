"""The in-memory store of recent samples.

One thread writes (the scanner: `table.intern`, `append`), any thread reads (`view`), and one worker seals what is full
(`seal_full`). A tick of the whole machine is one array of ids and one of values; nothing happens per series.

A `View` is a query's consistent snapshot, and implements the PromQL engine's `Source`.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate
from threading import Lock
from typing import Final, NamedTuple

import numpy as np

from manor.cantal.promql.arrays import Floats, Labels, Mask, Samples, Times, all_set
from manor.cantal.promql.diagnostics import QueryFailed
from manor.cantal.promql.syntax import Matcher
from manor.cantal.store.chunk import Block, OpenChunk, OpenRows, SealedChunk, seal
from manor.cantal.store.series import Ids, SeriesTable, distinct

SERIES_MAX: Final = 200_000  # the default
PERIODS_UNTIL_STALE: Final = 5  # as Prometheus, whose 5 minutes are made for one scrape a minute
CACHED_BYTES_MAX: Final = 16 << 20
_PRIVATE_CACHE_BYTES: Final = 1 << 20
READ_BYTES_MAX: Final = 32 << 20  # unpacked at once for a query
READ_SINGLY_MAX: Final = 8
PRUNED_ABOVE_SERIES: Final = 256
SAMPLES_MAX: Final = 50_000_000  # read for one query


class Contents(NamedTuple):
    """What a store holds: sealed chunks oldest first, and the open one."""

    table: SeriesTable
    sealed: tuple[SealedChunk, ...]
    unsealed: OpenRows


class _Snapshot(NamedTuple):
    chunks: Sequence[SealedChunk | OpenRows]
    times: Times
    hidden: int
    starts: list[int]


def _starts(chunks: Sequence[SealedChunk | OpenRows]) -> list[int]:
    """Return the first tick of each chunk, followed by the number of all ticks."""
    return list(accumulate((len(chunk.times) for chunk in chunks), initial=0))


class BlockCache:
    """Recently unpacked blocks of sealed chunks, shared by all views of a store."""

    def __init__(self, bytes_max: int = CACHED_BYTES_MAX) -> None:
        self._bytes_max = bytes_max
        self._bytes = 0
        self._blocks: OrderedDict[tuple[int, ...], Block] = OrderedDict()
        self._unused: set[tuple[int, ...]] = set()
        self._lock = Lock()

    def drop_unused(self) -> None:
        """Free the blocks that were not read since the previous call."""
        with self._lock:
            for place in self._unused & self._blocks.keys():
                self._bytes -= _size(self._blocks.pop(place))
            self._unused = set(self._blocks)

    def read(self, chunk: SealedChunk, block: int) -> Block:
        return self._get((chunk.number, block), lambda: chunk.unpack_block(block))

    def history(self, chunks: Sequence[SealedChunk], series: int) -> Block:
        """Return one series over consecutive chunks. A graph's refresh then skips the walk through all of them."""

        def gather() -> Block:
            parts = [chunk.read_one(series, self.read) for chunk in chunks]
            joined = np.concatenate([values for values, _ in parts])
            if all(there is None for _, there in parts):
                return joined, None
            return joined, np.concatenate([np.ones(len(one), bool) if there is None else there for one, there in parts])

        return self._get((chunks[0].number, chunks[-1].number, series), gather)

    def _get(self, place: tuple[int, ...], load: Callable[[], Block]) -> Block:
        with self._lock:
            self._unused.discard(place)
            if place in self._blocks:
                self._blocks.move_to_end(place)
                return self._blocks[place]
        unpacked = load()
        with self._lock:
            if place not in self._blocks:
                self._blocks[place] = unpacked
                self._bytes += _size(unpacked)
            while self._bytes > self._bytes_max and len(self._blocks) > 1:
                self._bytes -= _size(self._blocks.popitem(last=False)[1])
        return unpacked


def _size(block: Block) -> int:
    return sum(array.nbytes for array in block if array is not None)


class Store:
    """History of one machine."""

    def __init__(self, table: SeriesTable, interval_ms: int, keep_history_ms: int) -> None:
        self.table = table
        self.interval_ms = interval_ms
        self.keep_history_ms = keep_history_ms
        self.moved_ms = 0  # total shift due to clock steps
        self._lock = Lock()  # held for moments: exchanging chunks, taking a view
        self._chunks: tuple[SealedChunk | OpenRows, ...] = ()  # all but the open one, oldest first
        self._open = OpenChunk()
        self._snapshot: _Snapshot | None = None  # cached between writes
        self._cache = BlockCache()
        self._next_number = 1

    # -- writing -------------------------------------------------------------------------------------------------------

    def append(self, time: int, ids: Ids, values: Floats) -> None:
        """One tick. Ids are of `table`."""
        assert time > self.newest_tick, "timestamps are strictly increasing"
        with self._lock:
            if self._open.is_full:
                self._chunks = (*self._chunks, self._open.reading())
                self._open = self._open.next()
            self._open.append(time, ids, values)
            self._snapshot = None
            self._drop_before(time - self.keep_history_ms)

    def shift(self, by_ms: int) -> None:
        """The wall clock was stepped: move every tick, so that spans between old ticks stay true."""
        with self._lock:
            self._chunks = tuple(chunk.shifted(by_ms) for chunk in self._chunks)
            self._open.shift(by_ms)
            self._snapshot = None
            self.moved_ms += by_ms

    def restore(self, chunks: Iterable[SealedChunk]) -> None:
        """Load chunks saved before a restart, oldest first."""
        with self._lock:
            assert not self._chunks
            self._chunks = tuple(chunks)
            self._snapshot = None
            self._next_number = 1 + max(
                (chunk.number for chunk in self._chunks if isinstance(chunk, SealedChunk)), default=0
            )

    def seal_full(self) -> int:
        """Seal the chunks that are full, in the worker's thread. Returns how many."""
        sealed = 0
        with self._lock:
            full = [chunk for chunk in self._chunks if isinstance(chunk, OpenRows)]
        for chunk in full:
            number, self._next_number = self._next_number, self._next_number + 1
            packed = seal(chunk, number)
            previous = self.contents().sealed[-1:]
            if previous and np.array_equal(previous[0].ids, packed.ids):
                packed = replace(packed, ids=previous[0].ids)  # share the array
            with self._lock:
                moved = next((c for c in self._chunks if isinstance(c, OpenRows) and c.values is chunk.values), None)
                if moved is None:
                    continue  # out of the window meanwhile
                if moved is not chunk:  # the clock was stepped meanwhile
                    packed = packed.shifted(int(moved.times[0] - chunk.times[0]))
                self._chunks = tuple(packed if c is moved else c for c in self._chunks)
                self._snapshot = None
            self._cache.drop_unused()
            sealed += 1
        return sealed

    def _drop_before(self, oldest: int) -> None:
        """Drop chunks older than the retention, and series that appear in no other chunk."""
        dropped: list[Ids] = []
        while self._chunks and self._chunks[0].times[-1] < oldest:
            dropped.append(self._chunks[0].ids)
            self._chunks = self._chunks[1:]
        if not dropped:
            return
        alive = np.zeros(self.table.capacity, bool)
        for chunk in (*self._chunks, self._open.reading()):
            alive[chunk.ids] = True
        candidates = distinct(np.concatenate(dropped))
        lost = candidates[~alive[candidates]]
        if len(lost):
            self.table.forget(lost.tolist())

    # -- reading -------------------------------------------------------------------------------------------------------

    @property
    def newest_tick(self) -> int:
        """ms since 1970; 0 before the first."""
        times = self._open.reading().times
        if not len(times) and self._chunks:
            times = self._chunks[-1].times
        return int(times[-1]) if len(times) else 0

    def view(self, patience_ms: int | None = None) -> View:
        """Take a snapshot. `patience_ms` overrides the per-series lookback delta."""
        return self._view(self._cache, patience_ms)[0]

    def private_view(self) -> tuple[View, int]:
        """Take a snapshot whose reads leave nothing in the shared cache. Also returns its `moved_ms`."""
        return self._view(BlockCache(_PRIVATE_CACHE_BYTES), None)

    def _view(self, cache: BlockCache, patience_ms: int | None) -> tuple[View, int]:
        with self._lock:
            moved_ms = self.moved_ms
            if self._snapshot is None:
                chunks: Sequence[SealedChunk | OpenRows] = (*self._chunks, self._open.reading())
                times = np.concatenate([chunk.times for chunk in chunks])
                hidden = int(times.searchsorted(times[-1] - self.keep_history_ms)) if len(times) else 0
                self._snapshot = _Snapshot(chunks, times, hidden, _starts(chunks))
            chunks, times, hidden, starts = self._snapshot
        return View(times, self.table, chunks, hidden, cache, self.interval_ms, patience_ms, starts), moved_ms

    def stored_bytes(self) -> int:
        """Of sealed chunks."""
        return sum(len(b) for chunk in self._chunks if isinstance(chunk, SealedChunk) for b in chunk.blocks)

    def contents(self) -> Contents:
        """Everything that is to be saved, at one moment."""
        with self._lock:
            sealed = tuple(chunk for chunk in self._chunks if isinstance(chunk, SealedChunk))
            return Contents(self.table, sealed, self._open.reading())


class View:
    """A store at one moment, for one query."""

    def __init__(
        self,
        times: Times,
        table: SeriesTable,
        chunks: Sequence[SealedChunk | OpenRows],
        hidden: int,  # ticks of the first chunk that are outside the window
        cache: BlockCache,
        interval_ms: int,
        patience_ms: int | None,
        starts: list[int] | None = None,
    ) -> None:
        self._starts = starts or _starts(chunks)
        self.times = times[hidden:]
        self.table = table
        self._all_times = times
        self._chunks = chunks
        self._hidden = hidden
        self._cache = cache
        self._interval_ms = interval_ms
        self._patience_ms = patience_ms
        self._samples_left = SAMPLES_MAX

    def select(self, matchers: Sequence[Matcher], back_ms: int | None, first: int, last: int) -> Selected:
        """See `promql.arrays.Source`. Raises QueryFailed when the whole query has read too much."""
        ids = self.table.matching(matchers)
        if self._patience_ms is not None:
            patience = np.full(len(ids), self._patience_ms, np.int64)
        else:  # one more: older than 5 periods is too old, not just as old
            patience = self.table.periods(ids).astype(np.int64) * (self._interval_ms * PERIODS_UNTIL_STALE) + 1
        back = max(patience.tolist(), default=0) if back_ms is None else back_ms
        ticks = self._ticks(first - back, last)
        if len(ids) > PRUNED_ABOVE_SERIES:  # skip series that ended earlier, such as those of dead processes
            stored = self._stored_in(chunk for chunk, _ in self._overlapping(ticks))[ids]
            ids, patience = ids[stored], patience[stored]
        self._samples_left -= len(ids) * (ticks.stop - ticks.start)
        if self._samples_left < 0:
            raise QueryFailed("query processing would load too many samples into memory in query execution")
        return Selected(self.table.labels(ids.tolist()), patience, self, ids, ticks)

    def series_between(self, matchers: Sequence[Matcher], start: int, end: int) -> Ids:
        """Return the matching series that have a sample in this period. Only the chunks at its edges are read."""
        ids = self.table.matching(matchers)
        overlapping = list(self._overlapping(self._ticks(start - 1, end)))
        found = self._stored_in(chunk for chunk, part in overlapping if part.stop - part.start == len(chunk.times))
        for chunk, part in overlapping[:1] + overlapping[1:][-1:]:
            undecided = ids[self._stored_in([chunk])[ids] & ~found[ids]]
            for batch in np.array_split(undecided, len(undecided) // 4096 + 1):
                shape = (len(batch), part.stop - part.start)
                values, present = np.zeros(shape), np.zeros(shape, bool)
                self._read_chunk(chunk, batch, part, values, present)
                found[batch] = present.any(axis=1)
        return ids[found[ids]]

    def read_between(self, ids: Ids, after: int, until: int) -> Samples:
        """Return the samples of these (ascending) ids in the period (`after`, `until`]."""
        return self.read(ids, self._ticks(after, until))

    def _ticks(self, after: int, until: int) -> slice:
        times = self._all_times.data
        begin = bisect_right(times, after, self._hidden)
        return slice(begin, bisect_right(times, until, begin))

    def _overlapping(self, ticks: slice) -> Iterator[tuple[SealedChunk | OpenRows, slice]]:
        """Yield the chunks that hold these ticks, each with its part of them."""
        for index in self._chunk_range(ticks):
            start, stop = self._starts[index : index + 2]
            yield self._chunks[index], slice(max(ticks.start, start) - start, min(ticks.stop, stop) - start)

    def _chunk_range(self, ticks: slice) -> range:
        if ticks.start >= ticks.stop:
            return range(0)
        return range(
            bisect_right(self._starts, ticks.start) - 1, bisect_left(self._starts, ticks.stop, hi=len(self._chunks))
        )

    def _stored_in(self, chunks: Iterable[SealedChunk | OpenRows]) -> Mask:
        stored = np.zeros(self.table.capacity, bool)
        for chunk in chunks:
            stored[chunk.ids] = True
        return stored

    def _read_chunk(self, chunk: SealedChunk | OpenRows, ids: Ids, part: slice, values: Floats, present: Mask) -> None:
        if isinstance(chunk, OpenRows):
            chunk.read(ids, part, values, present)
        else:
            chunk.read(ids, part, values, present, self._cache.read)

    def read(self, ids: Ids, ticks: slice) -> Samples:
        """Samples of these (ascending) ids at ticks counted from the first of the first chunk."""
        shape = (len(ids), ticks.stop - ticks.start)
        values: Floats = np.zeros(shape)
        present: Mask = np.zeros(shape, bool)
        indexes, start = self._chunk_range(ticks), 0
        sealed = [one for one in self._chunks[indexes.start : indexes.stop] if isinstance(one, SealedChunk)]
        if len(ids) <= READ_SINGLY_MAX and len(sealed) > 1:  # sealed chunks are always the oldest
            skipped = ticks.start - self._starts[indexes.start]
            start = min(ticks.stop, self._starts[indexes.start + len(sealed)]) - ticks.start
            wanted = slice(skipped, skipped + start)
            for row, series in enumerate(ids.tolist()):
                history, there = self._cache.history(sealed, series)
                values[row, :start], present[row, :start] = history[wanted], True if there is None else there[wanted]
        for chunk, part in self._overlapping(slice(ticks.start + start, ticks.stop)) if len(ids) else ():
            end = start + part.stop - part.start
            self._read_chunk(chunk, ids, part, values[:, start:end], present[:, start:end])
            start = end
        return Samples(self._all_times[ticks], values, None if all_set(present) else present)


@dataclass(frozen=True, slots=True)
class Selected:
    """Series of a view and the ticks that matter."""

    labels: list[Labels]
    patience: Times
    view: View
    ids: Ids
    ticks: slice

    def blocks(self) -> Iterator[tuple[slice, Samples]]:
        at_once = max(1, READ_BYTES_MAX // (9 * max(1, self.ticks.stop - self.ticks.start)))
        for first in range(0, len(self.ids), at_once):
            rows = slice(first, min(first + at_once, len(self.ids)))
            yield rows, _without_empty_ticks(self.view.read(self.ids[rows], self.ticks))


def _without_empty_ticks(samples: Samples) -> Samples:
    """Drop the ticks that belong to other sources. What remains is usually dense, which evaluates faster."""
    if samples.present is None or (used := samples.present.any(axis=0)).all():
        return samples
    present = samples.present.compress(used, axis=1)
    return Samples(samples.times[used], samples.values.compress(used, axis=1), None if present.all() else present)
