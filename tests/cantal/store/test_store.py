"""The store: compression, retention and persistence."""

from __future__ import annotations

import logging
import math
import os
import struct
import tracemalloc
from pathlib import Path

import numpy as np
import pytest
import zstandard
from hypothesis import given, settings
from hypothesis import strategies as st

from manor.cantal.clocks import TickClock
from manor.cantal.compression import CorruptData, deflate, inflate, pack, unpack
from manor.cantal.promql.arrays import STALE_BITS, Floats, Mask
from manor.cantal.promql.engine import Evaluation, Steps
from manor.cantal.promql.syntax import Matcher, Matching, parse
from manor.cantal.store.directory import StorageDirectory, StorageUnusable
from manor.cantal.store.series import REFUSED, Columns, SeriesTable, labels_of
from manor.cantal.store.store import BlockCache, Store

INTERVAL = 2000
FIRST = 1_700_000_000_000
HOUR = 3_600_000
ODD = (0.0, -0.0, math.inf, -math.inf, 0.1, 12.34, -1.5, 1e300, 5e-324, 2.0**60, 123456789.123)


def new_store(keep: int = HOUR, most: int = 10_000) -> Store:
    return Store(SeriesTable(most), INTERVAL, keep)


def everything(store: Store) -> tuple[list[int], Floats, Mask]:
    """All samples, series in the order of their ids."""
    view = store.view()
    selected = view.select([], None, 0, 1 << 60)
    samples = view.read(selected.ids, selected.ticks)
    present = np.ones(samples.values.shape, bool) if samples.present is None else samples.present
    return samples.times.tolist(), samples.values, present


def test_every_sample_comes_back_bit_for_bit_at_its_own_tick() -> None:
    rng = np.random.default_rng(27)
    store, columns = new_store(), Columns([labels_of("x", n=str(n)) for n in range(1000)])
    values = np.cumsum(rng.integers(0, 100, (1000, 400)), axis=1) / 100.0
    values[::7] = rng.normal(size=(143, 400)) * 10.0 ** rng.integers(-300, 300, (143, 1))
    values[1::7] = rng.choice(ODD, (143, 400))
    values[2::7, 200:] -= values[2::7, 200:201]  # falls
    nans = struct.unpack("=3d", struct.pack("=3Q", 0x7FF8_0000_0000_0000, 0x7FF8_0000_DEAD_BEEF, 0xFFF0_0000_0000_0001))
    values[3::7] = rng.choice(nans, (143, 400))
    present = rng.random((1000, 400)) > 0.05
    present[4::7, 100:300] = False
    for tick in range(400):
        here = present[:, tick]
        store.append(FIRST + tick * INTERVAL, columns.ids(store.table)[here], values[here, tick])
        if tick % 90 == 0:
            store.seal_full()
    times, found, there = everything(store)
    assert times == [FIRST + tick * INTERVAL for tick in range(400)]
    assert (there == present).all()
    assert (found.view(np.uint64)[present] == values.view(np.uint64)[present]).all()


@settings(max_examples=200, deadline=None)
@given(
    rows=st.lists(st.lists(st.floats(width=64) | st.sampled_from(ODD), min_size=5, max_size=5), min_size=1, max_size=4),
    absent=st.integers(0, 2**20),
)
def test_packing_loses_nothing(rows: list[list[float]], absent: int) -> None:
    values = np.array(rows)
    present = np.array([absent >> bit & 1 == 0 for bit in range(values.size)]).reshape(values.shape)
    values.view(np.uint64)[0, 1] = STALE_BITS
    found, there = unpack(pack(values, present))
    assert there is not None
    assert (there == present).all()
    assert (found.view(np.uint64)[present] == values.view(np.uint64)[present]).all()


def test_a_small_frame_cannot_fill_the_memory() -> None:
    bomb = zstandard.ZstdCompressor().compress(bytes(300 << 20))
    assert len(bomb) < 50_000
    with pytest.raises(CorruptData, match="more than"):
        inflate(bomb)
    for cut in (b"", bomb[:10], b"nonsense", pack(np.ones((2, 3)), None)[:-3]):
        with pytest.raises(CorruptData):
            unpack(cut)


@pytest.mark.parametrize(("ticks", "ends", "text"), [(1 << 30, b"", "more than"), (2, b"\2\0\0\0", "no sample")])
def test_what_a_block_says_of_itself_is_not_believed(ticks: int, ends: bytes, text: str) -> None:
    """Samples that are all alike take no room in it, but would in memory."""
    head = struct.pack("<IIBI", ticks, 1, 0, len(ends) // 4)
    with pytest.raises(CorruptData, match=text):
        unpack(deflate(head + ends + b"\0\0" + bytes(8)))


def test_what_is_packed_takes_no_more_memory_than_it_is_long() -> None:
    values = np.cumsum(np.random.default_rng(1).integers(0, 9, (256, 60)), axis=1).astype(float)
    pack(values, None)
    tracemalloc.start()
    try:
        kept = [pack(values + number, None) for number in range(20)]
        taken = tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()
    assert taken < 1.2 * sum(map(len, kept))


def grow(store: Store, first: int, ticks: int, *names: str, begin: float = 0.0) -> None:
    """Counters that grow by one a tick."""
    columns = Columns([labels_of(name) for name in names])
    for tick in range(first, first + ticks):
        ids = columns.ids(store.table)
        store.append(FIRST + tick * INTERVAL, ids, np.full(len(ids), begin + tick))
        store.seal_full()


def test_what_is_older_than_the_window_goes_and_its_series_are_forgotten() -> None:
    store = new_store(keep=120_000)
    grow(store, 0, 60, "old", "lasting")
    grow(store, 60, 300, "lasting")
    times, _, _ = everything(store)
    assert times[-1] - times[0] <= 120_000
    assert store.table.labels(store.table.matching([])) == [labels_of("lasting")]


def test_ids_of_forgotten_series_rest_before_they_mean_something_else() -> None:
    store = new_store(keep=120_000)
    grow(store, 0, 60, "old")
    old = store.table.matching([])[0]
    grow(store, 60, 200, "lasting")
    assert old not in store.table.matching([Matcher("__name__", Matching.EQUAL, "old")])
    assert store.table.intern(labels_of("new")) != old


def test_the_first_tick_comes_however_late_one_wakes() -> None:
    clock = TickClock(INTERVAL)
    clock.observe(INTERVAL + 7, 0)
    first = clock.due(INTERVAL + 7)
    assert first == 2 * INTERVAL
    assert clock.due(first + 3) == first


def test_a_clock_that_is_set_moves_all_ticks_along() -> None:
    store, clock, boot = new_store(), TickClock(INTERVAL), 0
    wall = FIRST
    columns = Columns([labels_of("x")])
    for step in range(300):
        if step in (100, 200):
            wall += -HOUR if step == 100 else HOUR
        moved = clock.observe(wall, boot)
        if moved:
            store.shift(moved)
        due = clock.due(wall)
        if due <= wall:
            clock.started(due)
            store.append(due, columns.ids(store.table), np.array([float(step)]))
            store.seal_full()
        wall, boot = wall + INTERVAL, boot + INTERVAL
    times, values, _ = everything(store)
    assert (np.diff(times) > 0).all()
    assert (np.diff(times) == INTERVAL * np.diff(values[0])).mean() > 0.98
    assert abs(times[-1] - wall) <= 2 * INTERVAL


def test_a_full_table_refuses_new_series_and_keeps_the_others() -> None:
    table = SeriesTable(2)
    known = [table.intern(labels_of(name)) for name in "abc"]
    assert known == [0, 1, REFUSED]
    assert table.refused["full"] == 1
    assert table.intern(labels_of("a")) == 0


@pytest.mark.parametrize(
    ("matchers", "expected"),
    [
        ('{a="1"}', "x"),
        ('{a!="1",__name__!=""}', "yz"),
        ('{a=~"1|2"}', "xy"),
        ('{a!~"1|2",__name__!=""}', "z"),
        ('{a="",__name__!=""}', "z"),
        ('{a=~".*",__name__=~".+"}', "xyz"),
        ('{a=~".+"}', "xy"),
        ('{b="1"}', ""),
        ('{b!="1",a="2"}', "y"),
    ],
)
def test_matchers_are_those_of_prometheus(matchers: str, expected: str) -> None:
    table = SeriesTable(100)
    for labels in (labels_of("x", a="1"), labels_of("y", a="2"), labels_of("z")):
        table.intern(labels)
    selector = parse(matchers)
    found = table.labels(table.matching(selector.matchers))  # type: ignore[union-attr]
    assert "".join(dict(labels)["__name__"] for labels in found) == expected


# -- files -------------------------------------------------------------------------------------------------------------


def test_history_survives_a_sudden_end_and_the_downtime_is_a_gap(tmp_path: Path) -> None:
    store, directory = new_store(), StorageDirectory(tmp_path)
    grow(store, 0, 130, "x")
    directory.save(store)
    grow(store, 130, 20, "x")  # lost
    os.close(directory._lock)  # as by kill -9
    again, directory = new_store(), StorageDirectory(tmp_path)
    directory.load_into(again, FIRST + 160 * INTERVAL)
    grow(again, 170, 30, "x", begin=-170)  # the counter began anew
    times, _, _ = everything(again)
    assert times == [FIRST + tick * INTERVAL for tick in (*range(130), *range(170, 200))]
    steps = Steps(FIRST, FIRST + 200 * INTERVAL, INTERVAL)
    rate = Evaluation(again.view(), steps, subquery_step_ms=INTERVAL).answer(parse("rate(x[10m])")).value
    assert rate.values[rate.present].min() >= 0  # type: ignore[union-attr]
    assert rate.values[rate.present].max() <= 0.6  # type: ignore[union-attr]
    directory.close()


def test_a_spoilt_chunk_costs_only_itself(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    store, directory = new_store(), StorageDirectory(tmp_path)
    grow(store, 0, 200, "x")
    directory.save(store)
    directory.close()
    (tmp_path / "history" / "0002.chunk").write_bytes(os.urandom(5000))
    again, directory = new_store(), StorageDirectory(tmp_path)
    with caplog.at_level(logging.WARNING):
        directory.load_into(again, FIRST + 200 * INTERVAL)
    assert len(caplog.records) == 1
    assert "0002.chunk" in caplog.text
    times, _, _ = everything(again)
    assert times == [FIRST + tick * INTERVAL for tick in (*range(60), *range(120, 200))]
    assert not (tmp_path / "history" / "0002.chunk").exists()
    directory.close()


def test_a_directory_in_use_is_refused(tmp_path: Path) -> None:
    directory = StorageDirectory(tmp_path)
    with pytest.raises(StorageUnusable, match="used by another agent"):
        StorageDirectory(tmp_path)
    directory.close()


def test_what_a_sudden_end_left_half_written_is_removed(tmp_path: Path) -> None:
    """Each time up to the size of a chunk, for ever: on a full disk the room that is missing."""
    StorageDirectory(tmp_path).close()
    left = [tmp_path / ".tmp.peers.json.0a1b2c3d", tmp_path / "history/.tmp.open.chunk.0a1b2c3d"]
    for file in left:
        file.write_bytes(b"x")
    StorageDirectory(tmp_path).close()
    assert not any(file.exists() for file in left)


def test_a_full_disk_makes_its_own_room(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store, directory = new_store(keep=120_000), StorageDirectory(tmp_path)
    grow(store, 0, 200, "x")
    directory.save(store)
    before = set(tmp_path.glob("history/*.chunk"))
    grow(store, 200, 200, "x")

    def full(*_: object, **__: object) -> None:
        raise OSError(28, "No space left on device")

    with monkeypatch.context() as patched:
        patched.setattr("manor.cantal.store.directory.write_whole", full)
        directory.save(store)
    assert directory.error is not None
    assert directory.errors == 1
    assert not before & set(tmp_path.glob("history/0*.chunk"))  # what had expired is gone all the same
    directory.save(store, last=True)
    assert directory.error is None
    directory.close()


def test_reading_a_few_series_equals_reading_all():
    rng, store = np.random.default_rng(1), new_store()
    ids = Columns([labels_of("x", n=str(n)) for n in range(300)]).ids(store.table)
    for tick in range(400):
        here = ids[(rng.random(300) < 0.9) & (ids < tick)]
        store.append(FIRST + tick * INTERVAL, here, rng.random(len(here)))
        if tick % 130 == 0:
            store.seal_full()
        view, ticks, few = (
            store.view(),
            slice(int(rng.integers(tick // 2 + 1)), int(rng.integers(tick // 2, tick + 1)) + 1),
            ids[[0, 70, 299]],
        )
        some, full = view.read(few, ticks), view.read(ids, ticks)
        assert np.array_equal(some.values * some.present, (full.values * full.present)[few])


@pytest.mark.parametrize("jitter", [0, 300])
def test_a_range_of_one_series_has_the_latest_sample_at_each_step(jitter: int) -> None:
    rng, store, columns = np.random.default_rng(5), new_store(), Columns([labels_of("x")])
    times: list[int] = []
    assert not len(store.table.matching(parse("x").matchers))  # must not be remembered
    for tick in range(250):
        times.append(FIRST + tick * INTERVAL + jitter * int(rng.integers(-1, 2)))
        store.append(times[-1], columns.ids(store.table), np.array([float(tick)]))
        if tick % 70 == 0:
            store.seal_full()
        for step, lookback in ((2000, 5000), (6000, 5000), (2000, 1000), (500, 5000), (3000, 1500)):
            steps = Steps(*sorted((FIRST + 500 * rng.integers(-8, 4 * tick + 20, 2)).tolist()), step)
            found = Evaluation(store.view(lookback), steps, subquery_step_ms=INTERVAL).answer(parse("x")).value
            latest = np.searchsorted(times, steps.times(), "right") - 1
            present = (latest >= 0) & (steps.times() - np.take(times, latest) < lookback)
            assert found.present.any(axis=0).tolist() == present.tolist()
            assert found.values[found.present].tolist() == latest[present].tolist()


def test_the_cache_frees_blocks_that_are_no_longer_read() -> None:
    store, cache, columns = new_store(), BlockCache(), Columns([labels_of("x")])
    for tick in range(121):
        store.append(FIRST + tick * INTERVAL, columns.ids(store.table), np.ones(1))
    store.seal_full()
    unused, used = store.contents().sealed
    blocks = cache.read(unused, 0), cache.read(used, 0)
    for _ in range(2):
        cache.drop_unused()
        assert cache.read(used, 0) is blocks[1]
    assert cache.read(unused, 0) is not blocks[0]
