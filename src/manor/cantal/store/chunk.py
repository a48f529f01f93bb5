"""Chunks of 60 consecutive ticks: open while being written, then sealed (compressed and immutable).

Readers take no locks. The writer fills a row before publishing the new row count, and replaces arrays instead of
resizing them.
"""

from __future__ import annotations

import contextlib
import mmap
from bisect import bisect_left
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Final, TypeAlias, TypeVar

import numpy as np
from numpy.typing import NDArray

from manor.cantal.compression import pack, unpack
from manor.cantal.promql.arrays import Floats, Mask, Times
from manor.cantal.store.series import Ids, distinct

Scalar = TypeVar("Scalar", bound=np.generic)
Block: TypeAlias = tuple[Floats, Mask | None]

CHUNK_TICKS: Final = 60
BLOCK_COLUMNS: Final = 256  # compressed together: few enough to unpack in 0.5 ms, enough to compress well
FIRST_COLUMNS: Final = 256


@dataclass(frozen=True, slots=True)
class OpenRows:
    """A reader's snapshot of an open chunk. The first `rows` rows are immutable."""

    rows: int
    all_times: Times
    ids: Ids  # of the columns
    values: Floats  # ticks x columns
    present: Mask

    @property
    def times(self) -> Times:
        return self.all_times[: self.rows]

    def read(self, wanted: Ids, ticks: slice, values: Floats, present: Mask) -> None:
        """Copy these ticks of the wanted series (ascending ids) into matrices of series x ticks."""
        if not len(wanted):
            return
        if len(wanted) == 1:
            for column in (self.ids == wanted.item()).nonzero()[0].tolist():
                values[0], present[0] = self.values[ticks, column], self.present[ticks, column]
            return
        at = np.minimum(wanted.searchsorted(self.ids), len(wanted) - 1)
        here = (wanted[at] == self.ids).nonzero()[0]
        there = at[here]
        values[there] = self.values[ticks, here].T
        present[there] = self.present[ticks, here].T

    def shifted(self, by_ms: int) -> OpenRows:
        return replace(self, all_times=self.all_times + by_ms)


class OpenChunk:
    """The chunk that is being filled. One writer."""

    def __init__(self, columns: int = FIRST_COLUMNS) -> None:
        """`columns`: how many series are expected; more cost a copy of everything."""
        self._times = np.zeros(CHUNK_TICKS, np.int64)
        self._rows = 0
        self._width = 0
        self._ids: Ids = np.zeros(columns, np.int32)
        self._column_of: Ids = np.full(columns, -1, np.int32)  # id -> column
        self._values: Floats = _mapped(columns, np.dtype(np.float64))
        self._present: Mask = _mapped(columns, np.dtype(np.bool_))

    @property
    def is_full(self) -> bool:
        return self._rows == CHUNK_TICKS

    def append(self, time: int, ids: Ids, values: Floats) -> None:
        """Append one tick. If an id occurs twice, the later value wins."""
        assert not self.is_full
        row, columns = self._rows, self._columns(ids)
        self._values[row, columns] = values
        self._present[row, columns] = True
        self._times[row] = time
        self._rows = row + 1

    def next(self) -> OpenChunk:
        """Return an empty chunk sized for the same series, with some headroom."""
        return OpenChunk(self._width + self._width // 16 + FIRST_COLUMNS)

    def shift(self, by_ms: int) -> None:
        """Move all ticks; readers keep the old times."""
        self._times = self._times + by_ms

    def reading(self) -> OpenRows:
        """Return a snapshot for readers."""
        rows = self._rows  # read first: the arrays can only grow after this
        return OpenRows(rows, self._times, self._ids[: self._width], self._values, self._present)

    def _columns(self, ids: Ids) -> Ids:
        if not len(ids):
            return ids
        highest = int(np.max(ids))
        if highest >= len(self._column_of):
            grown = np.full(max(highest + 1, 2 * len(self._column_of)), -1, np.int32)
            grown[: len(self._column_of)] = self._column_of
            self._column_of = grown
        columns = self._column_of[ids]
        if (columns < 0).any():
            self._add(distinct(ids[columns < 0]))
            columns = self._column_of[ids]
        return columns

    def _add(self, ids: Ids) -> None:
        width = self._width + len(ids)
        if width > len(self._ids):
            capacity = width + width // 4
            self._ids = np.concatenate([self._ids, np.zeros(capacity - len(self._ids), np.int32)])
            self._values = _widened(self._values, capacity, self._rows)
            self._present = _widened(self._present, capacity, self._rows)
        self._ids[self._width : width] = ids
        self._column_of[ids] = np.arange(self._width, width, dtype=np.int32)
        self._width = width


@dataclass(frozen=True)
class SealedChunk:
    """A chunk that is full, packed in blocks of columns. Never changes but for `shifted` copies."""

    times: Times
    ids: Ids  # in the order of the columns
    blocks: tuple[bytes, ...]
    number: int  # names the chunk in the cache of unpacked blocks, and its file

    @cached_property
    def _by_id(self) -> tuple[NDArray[np.intp] | None, Ids]:
        """The column of each id, and the sorted ids. Only chunks loaded from disk can be out of order."""
        if (self.ids[1:] > self.ids[:-1]).all():
            return None, self.ids
        order = np.argsort(self.ids, kind="stable")
        return order, self.ids[order]

    def read_one(self, series: int, unpacked: BlockReader) -> Block:
        """Return one series' samples without copying. `read` has too much overhead per chunk for that."""
        order, sorted_ids = self._by_id
        ids = sorted_ids.data
        at = bisect_left(ids, series)
        if at == len(ids) or ids[at] != series:
            return np.zeros(len(self.times)), np.zeros(len(self.times), bool)
        block, column = divmod(at if order is None else int(order[at]), BLOCK_COLUMNS)
        values, present = unpacked(self, block)
        return values[column], None if present is None else present[column]

    def read(self, wanted: Ids, ticks: slice, values: Floats, present: Mask, unpacked: BlockReader) -> None:
        """As `OpenRows.read`; `unpacked` gives a block's samples, perhaps from memory."""
        order, sorted_ids = self._by_id
        if not len(sorted_ids):
            return
        at = np.minimum(np.searchsorted(sorted_ids, wanted), len(sorted_ids) - 1)
        found = np.flatnonzero(sorted_ids[at] == wanted)
        columns = at[found] if order is None else order[at[found]]
        for block in distinct(columns // BLOCK_COLUMNS).tolist():
            inside = columns // BLOCK_COLUMNS == block
            numbers, there = unpacked(self, block)
            here = columns[inside] % BLOCK_COLUMNS
            values[found[inside]] = numbers[here, ticks]
            present[found[inside]] = True if there is None else there[here, ticks]

    def unpack_block(self, block: int) -> Block:
        """Shapes (columns of this block, ticks). Raises CorruptData."""
        return unpack(self.blocks[block])

    def shifted(self, by_ms: int) -> SealedChunk:
        return replace(self, times=self.times + by_ms)


BlockReader: TypeAlias = Callable[[SealedChunk, int], Block]


def seal(rows: OpenRows, number: int) -> SealedChunk:
    """Compress a chunk, one block at a time to bound peak memory. Neighbouring ids are similar and pack well."""
    order = np.argsort(rows.ids, kind="stable")
    order = order[np.any(rows.present[: rows.rows, : len(order)], axis=0)[order]]
    blocks = []
    for first in range(0, len(order), BLOCK_COLUMNS):
        part = order[first : first + BLOCK_COLUMNS]
        present = rows.present[: rows.rows, part].T
        values = np.ascontiguousarray(rows.values[: rows.rows, part].T)
        blocks.append(pack(values, None if present.all() else present))
    return SealedChunk(rows.times.copy(), rows.ids[order].copy(), tuple(blocks), number)


def _mapped(columns: int, dtype: np.dtype[Scalar]) -> NDArray[Scalar]:
    """Return zeros for a chunk, outside the heap: pages take memory only once written, and are freed with the chunk."""
    pages = mmap.mmap(-1, max(1, CHUNK_TICKS * columns * dtype.itemsize), mmap.MAP_PRIVATE)
    with contextlib.suppress(OSError):  # a kernel without transparent huge pages
        pages.madvise(mmap.MADV_NOHUGEPAGE)
    return np.ndarray((CHUNK_TICKS, columns), dtype, pages)


def _widened(array: NDArray[Scalar], capacity: int, rows: int) -> NDArray[Scalar]:
    grown = _mapped(capacity, array.dtype)
    grown[:rows, : array.shape[1]] = array[:rows]
    return grown
