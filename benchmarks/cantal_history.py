"""Compressed size of one chunk of 10,000 series, compared with plain zstd at the same level.

70% of the series are constant, as on a typical machine.
"""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np
import zstandard
from numpy.typing import NDArray

from benchmarks.measure import Row, Size, in_turn, seconds
from manor.cantal.compression import LEVEL
from manor.cantal.store.chunk import CHUNK_TICKS
from manor.cantal.store.series import Columns, SeriesTable, labels_of
from manor.cantal.store.store import Store

INTERVAL_S = 2
FIRST_TICK_MS = 1_700_000_000_000
CONSTANT = 0.7  # of the columns


def run(size: Size) -> Iterable[Row]:
    columns, runs = (10_000, 5) if size is Size.FULL else (500, 1)
    ticks = realistic(columns)
    samples = columns * CHUNK_TICKS
    stored: list[int] = []
    plain: list[bytes] = []

    def seal() -> float:
        store = filled(ticks)
        took = seconds(store.seal_full)
        stored.append(store.stored_bytes())
        return took

    def compress() -> float:
        return seconds(lambda: plain.append(zstandard.ZstdCompressor(level=LEVEL).compress(ticks[:-1].tobytes())))

    seal_s, compress_s = in_turn(runs, seal, compress)
    made_of = f"{columns} series, {CHUNK_TICKS} ticks"
    peer = f"zstd -{LEVEL} of the plain samples"
    yield Row("a sample in memory", stored[0] / samples, "bytes", peer, len(plain[0]) / samples, note=made_of)
    yield Row("time to seal them", seal_s, "s", peer, compress_s)
    yield Row("CPU share of sealing", 100 * seal_s / (CHUNK_TICKS * INTERVAL_S), "% of one")


def filled(ticks: NDArray[np.float64]) -> Store:
    store = Store(SeriesTable(1_000_000), INTERVAL_S * 1000, 3_600_000)
    columns = Columns([labels_of("number", group="shop", n=str(n)) for n in range(ticks.shape[1])])
    for number, row in enumerate(ticks):
        store.append(FIRST_TICK_MS + 1000 * INTERVAL_S * number, columns.ids(store.table), row)
    return store


def realistic(columns: int) -> NDArray[np.float64]:
    """Generate samples of shape (CHUNK_TICKS + 1, columns); the last row starts the next chunk.

    The changing series are event counters, byte counters and random-walk gauges in equal parts. Every second gauge has
    three decimal places.
    """
    rng = np.random.default_rng(1)
    columns_of = []
    for number in range(columns):
        if rng.random() < CONSTANT:
            columns_of.append(np.full(CHUNK_TICKS + 1, float(rng.integers(0, 2**32))))
            continue
        shape = number % 3
        if shape < 2:
            steps = rng.poisson(5, CHUNK_TICKS + 1) if shape == 0 else rng.integers(0, 1_000_000, CHUNK_TICKS + 1)
            columns_of.append((rng.integers(0, 2**40) + np.cumsum(steps)).astype(np.float64))
        else:
            level = rng.integers(10_000, 100_000) + np.cumsum(rng.integers(-50, 51, CHUNK_TICKS + 1))
            columns_of.append(level / 1000 if number % 2 == 0 else level.astype(np.float64))
    return np.column_stack(columns_of)
