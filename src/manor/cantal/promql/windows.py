"""PromQL functions on range vectors: `rate`, `*_over_time`, `predict_linear` and the rest.

The series of a block share timestamps, so two binary searches find every step's window for all series. Where samples
are missing, a running maximum of indexes finds the latest one. Each function is then a few whole-array operations.
Quantiles and regressions gather full windows, in batches of steps. No Python code runs per sample, series or step.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import cached_property
from typing import Final, NamedTuple, TypeVar

import numpy as np
from numpy.typing import NDArray

from manor.cantal.promql.arrays import (
    STALE_BITS,
    Floats,
    Mask,
    Places,
    Samples,
    Times,
    all_set,
    quantile,
    reduced,
    total,
    variance,
)

Scalar = TypeVar("Scalar", bound=np.generic)

GATHERED_VALUES_MAX: Final = 1 << 20  # 8 MiB at once


class Result(NamedTuple):
    """Series x steps."""

    values: Floats
    present: Mask


class Gathered(NamedTuple):
    """All samples of some steps' windows: series x steps x places."""

    steps: slice
    values: Floats
    present: Mask
    times: Times  # steps x places


class Windows:
    """A block of series with one window per step, covering (`starts`, `ends`] in milliseconds."""

    def __init__(self, samples: Samples, starts: Times, ends: Times, asked: Times) -> None:
        self.times = samples.times
        self.values = samples.values
        live = samples.values.view(np.int64) != STALE_BITS
        self.present = samples.present
        if not all_set(live):
            self.present = live if self.present is None else self.present & live
        self.starts, self.ends = starts, ends
        self.asked = asked  # evaluation timestamps, before `offset` and `@`
        self.lo: Places = self.times.searchsorted(starts, "right")
        self.hi: Places = np.maximum(self.times.searchsorted(ends, "right"), self.lo)

    # Places of samples, shape (series or 1, steps); where a window has none they mean nothing.

    @cached_property
    def newest(self) -> Places:
        """Per tick, the index of the newest sample at or before it, or -1."""
        assert self.present is not None
        places = np.where(self.present, np.arange(len(self.times)), -1)
        return np.maximum.accumulate(places, axis=1) if places.size else places

    @cached_property
    def last(self) -> Places:
        if self.present is None:
            return (self.hi - 1)[None]
        return _taken(self.newest, (self.hi - 1)[None])

    @cached_property
    def first(self) -> Places:
        if self.present is None:
            return self.lo[None]
        width = len(self.times)
        places = np.where(self.present, np.arange(width), width)[:, ::-1]
        oldest = np.minimum.accumulate(places, axis=1)[:, ::-1] if places.size else places
        return _taken(oldest, self.lo[None])

    @cached_property
    def before_last(self) -> Places:
        """The second newest sample."""
        return self.last - 1 if self.present is None else _taken(self.newest, self.last - 1)

    @cached_property
    def count(self) -> Places:
        if self.present is None:
            return (self.hi - self.lo)[None]
        running = np.zeros((len(self.present), len(self.times) + 1), np.intp)
        np.cumsum(self.present, axis=1, out=running[:, 1:])
        return np.take(running, self.hi, axis=1) - np.take(running, self.lo, axis=1)

    def at(self, places: Places) -> Floats:
        return _taken(self.values, places)

    def time_at(self, places: Places) -> Floats:
        """Seconds after the first tick: small numbers keep their digits."""
        if not len(self.times):
            return np.zeros(places.shape)
        found: Floats = (self.times.take(places, mode="clip") - self.times.item(0)) / 1000
        return found

    def seconds(self, moments: Times) -> Floats:
        """The same of any moments."""
        return (moments - (self.times[0] if len(self.times) else 0)) / 1000

    @cached_property
    def filled(self) -> Floats:
        """At each tick the newest value; NaN before the first."""
        if self.present is None:
            return self.values
        return np.where(self.newest < 0, np.nan, _taken(self.values, self.newest))

    def with_absent(self, value: float) -> Floats:
        return self.values if self.present is None else np.where(self.present, self.values, value)

    def result(self, values: Floats, least: int = 1) -> Result:
        """Return the values, present where the window has at least `least` samples."""
        shape = (len(self.values), len(self.lo))
        present = self.count >= least
        if values.shape == present.shape == shape:
            return Result(values, present)
        return Result(np.broadcast_to(values, shape), np.broadcast_to(present, shape))

    def running(self, happened: Mask) -> NDArray[np.float64]:
        """Count events in each window. `happened` compares each tick with the previous one."""
        counted = np.cumsum(happened, axis=1, dtype=np.float64)
        return _taken(counted, self.last) - _taken(counted, self.first)

    def gathered(self) -> Iterator[Gathered]:
        """All windows, some steps at a time."""
        width = int(np.max(self.hi - self.lo, initial=0))
        at_once = max(1, GATHERED_VALUES_MAX // max(1, width * len(self.values)))
        for first in range(0, len(self.lo), at_once):
            steps = slice(first, first + at_once)
            places = self.lo[steps, None] + np.arange(width)
            inside = places < self.hi[steps, None]
            places = np.where(inside, places, 0)
            if not len(self.times):
                continue
            present = np.broadcast_to(inside, (len(self.values), *inside.shape))
            if self.present is not None:
                present = present & self.present[:, places]
            yield Gathered(steps, self.values[:, places], present, self.times[places])


def _taken(array: NDArray[Scalar], places: Places) -> NDArray[Scalar]:
    """array[row, place]; places of one row count for all. Places outside mean nothing."""
    width = array.shape[1]
    if not width:
        return np.zeros((len(array), places.shape[1]), array.dtype)
    if len(array) == len(places) == 1:
        return np.asarray(array[0].take(places, mode="clip"))
    places = np.minimum(np.maximum(places, 0), width - 1)  # np.clip has a large fixed cost
    if len(places) != 1:
        return np.asarray(np.take_along_axis(array, places, axis=1))
    row = places[0]
    step = int(row[1] - row[0]) if len(row) > 1 else 1
    if step > 0 and int(row[-1] - row[0]) == step * (len(row) - 1) and (row[1:] - row[:-1] == step).all():
        return array[:, row[0] : row[-1] + 1 : step]  # evenly spread, as mostly: no copy at all
    return np.asarray(np.take(array, row, axis=1))


# -- the functions -----------------------------------------------------------------------------------------------------


def _growth(windows: Windows, *, counter: bool, per_second: bool) -> Result:
    """`rate`, `increase`, `delta`, extrapolated to the window's edges like Prometheus's `extrapolatedRate`."""
    first, last, count = windows.first, windows.last, windows.count
    began = windows.at(first)
    growth = windows.at(last) - began
    if counter:
        growth = growth + _lost_by_resets(windows)
    first_s, last_s = windows.time_at(first), windows.time_at(last)
    sampled = last_s - first_s
    average = sampled / np.maximum(count - 1, 1)
    to_start = first_s - windows.seconds(windows.starts)
    to_end = windows.seconds(windows.ends) - last_s
    threshold, half = average * 1.1, average * 0.5
    to_start = np.where(to_start >= threshold, half, to_start)
    to_end = np.where(to_end >= threshold, half, to_end)
    if counter:  # it was not below zero before the window either
        to_zero = np.where((growth > 0) & (began >= 0), sampled * (began / growth), np.inf)
        to_start = np.minimum(to_start, to_zero)
    factor = (sampled + to_start + to_end) / sampled
    if per_second:
        factor = factor / ((windows.ends - windows.starts) / 1000)
    return windows.result(growth * factor, least=2)


def _lost_by_resets(windows: Windows) -> Floats | float:
    """Return the counter reset correction for each window."""
    filled = windows.filled
    fell = filled[:, 1:] < filled[:, :-1]
    if not np.count_nonzero(fell):
        return 0.0
    rows = np.flatnonzero(fell.any(axis=1))
    lost = np.zeros((len(rows), filled.shape[1]))
    lost[:, 1:] = np.where(fell[rows], filled[rows, :-1], 0.0)
    found = np.zeros((len(filled), len(windows.lo)))
    if windows.present is None:
        found[rows] = total(lost, np.minimum(windows.lo + 1, windows.hi), windows.hi)
    else:  # the first sample of a window is elsewhere in each row
        for i, row in enumerate(rows.tolist()):
            found[row] = total(lost[i : i + 1], np.minimum(windows.first[row] + 1, windows.hi), windows.hi)[0]
    return found


def _last_step(windows: Windows, *, rate: bool) -> Result:
    """`irate`, `idelta`: between the two newest samples."""
    last, before = windows.at(windows.last), windows.at(windows.before_last)
    growth = last - before
    if rate:
        growth = np.where(last < before, last, growth) / (
            windows.time_at(windows.last) - windows.time_at(windows.before_last)
        )
    return windows.result(growth, least=2)


def _sum(windows: Windows) -> Result:
    return windows.result(total(windows.with_absent(0.0), windows.lo, windows.hi))


def _average(windows: Windows) -> Result:
    values, count = windows.with_absent(0.0), np.maximum(windows.count, 1)
    found = total(values, windows.lo, windows.hi) / count
    if np.isinf(found).any() and np.isinf(values).sum() == 0:  # the sum is too large for a float, the average is not
        most = max(1, int(np.max(count, initial=1)))
        found = total(values / most, windows.lo, windows.hi) * (most / count)
    return windows.result(found)


def _extreme(operation: np.ufunc) -> Callable[[Windows], Result]:
    """NaN only if all are."""

    def over_time(windows: Windows) -> Result:
        return windows.result(reduced(operation, windows.with_absent(np.nan), windows.lo, windows.hi, np.nan))

    return over_time


def _changes(windows: Windows) -> Result:
    filled = windows.filled
    changed = np.zeros(filled.shape, bool)
    both_nan = np.isnan(filled[:, 1:]) & np.isnan(filled[:, :-1])
    changed[:, 1:] = (filled[:, 1:] != filled[:, :-1]) & ~both_nan
    return windows.result(windows.running(changed))


def _resets(windows: Windows) -> Result:
    fell = np.zeros(windows.values.shape, bool)
    fell[:, 1:] = windows.filled[:, 1:] < windows.filled[:, :-1]
    return windows.result(windows.running(fell))


def _spread(windows: Windows) -> Floats:
    found = np.zeros((len(windows.values), len(windows.lo)))
    for part in windows.gathered():
        if part.values.shape[-1]:
            found[:, part.steps] = variance(part.values, part.present)
    return found


def _quantile(windows: Windows, q: Floats) -> Result:
    found = np.full((len(windows.values), len(windows.lo)), np.nan)
    for part in windows.gathered():
        found[:, part.steps] = quantile(q[part.steps], part.values, part.present)
    return windows.result(found)


def _regression(windows: Windows) -> tuple[Floats, Floats]:
    """Least-squares slope, and the fitted value at the evaluation time."""
    slope = np.full((len(windows.values), len(windows.lo)), np.nan)
    value = slope.copy()
    for part in windows.gathered():
        if not part.values.shape[-1]:
            continue
        present, count = part.present, np.maximum(part.present.sum(axis=-1), 1)
        x = np.where(present, (part.times - windows.asked[part.steps, None]) / 1000, 0.0)
        first = np.take_along_axis(part.values, np.argmax(present, axis=-1)[..., None], axis=-1)
        y = np.where(present, part.values - first, 0.0)  # from the first value on: a constant has no slope at all
        mean_x, mean_y = x.sum(axis=-1) / count, y.sum(axis=-1) / count
        away = np.where(present, x - mean_x[..., None], 0.0)
        around = np.where(present, y - mean_y[..., None], 0.0)  # an infinite value makes this NaN
        slope[:, part.steps] = (away * around).sum(axis=-1) / (away * away).sum(axis=-1)
        value[:, part.steps] = first[..., 0] + mean_y - slope[:, part.steps] * mean_x
    return slope, value


def _predicted(windows: Windows, seconds: Floats) -> Result:
    slope, value = _regression(windows)
    return windows.result(value + slope * seconds, least=2)


OVER_RANGE: Final[Mapping[str, Callable[..., Result]]] = {
    "rate": lambda w: _growth(w, counter=True, per_second=True),
    "increase": lambda w: _growth(w, counter=True, per_second=False),
    "delta": lambda w: _growth(w, counter=False, per_second=False),
    "irate": lambda w: _last_step(w, rate=True),
    "idelta": lambda w: _last_step(w, rate=False),
    "deriv": lambda w: w.result(_regression(w)[0], least=2),
    "predict_linear": _predicted,
    "changes": _changes,
    "resets": _resets,
    "avg_over_time": _average,
    "sum_over_time": _sum,
    "count_over_time": lambda w: w.result(w.count.astype(np.float64)),
    "present_over_time": lambda w: w.result(np.ones((1, 1))),
    "min_over_time": _extreme(np.fmin),
    "max_over_time": _extreme(np.fmax),
    "first_over_time": lambda w: w.result(w.at(w.first)),
    "last_over_time": lambda w: w.result(w.at(w.last)),
    "quantile_over_time": _quantile,
    "stddev_over_time": lambda w: w.result(np.sqrt(_spread(w))),
    "stdvar_over_time": lambda w: w.result(_spread(w)),
}
KEEP_NAME: Final = frozenset({"first_over_time", "last_over_time"})


def latest_samples(samples: Samples, moments: Times, patience: Times) -> tuple[Result, Times]:
    """Evaluate an instant selector: return the latest samples, and their timestamps, maybe as one shared row.

    A sample is absent if it is a stale marker or older than the lookback delta (`patience`).
    """
    if samples.present is None and (steady := _steady_ticks(samples.times, moments)) is not None:
        values, measured = samples.values[:, steady], samples.times[steady]
        if moments.item(0) - measured.item(0) < min(patience.tolist(), default=0):
            return Result(values, values.view(np.int64) != STALE_BITS), measured
    place = samples.times.searchsorted(moments, "right") - 1
    if samples.present is None and len(samples.times):  # dense: all series use the same tick
        values, measured = samples.values.take(place, axis=1), samples.times.take(place)
        present = (place >= 0) & (moments - measured < patience[:, None]) & (values.view(np.int64) != STALE_BITS)
        return Result(values, present), measured
    if samples.present is None:
        places = place[None]
    else:
        ticks = np.where(samples.present, np.arange(len(samples.times)), -1)
        places = np.where(
            place < 0, -1, _taken(np.maximum.accumulate(ticks, axis=1) if ticks.size else ticks, place[None])
        )
    values = _taken(samples.values, places)
    if not len(samples.times):
        return Result(values, np.zeros(values.shape, bool)), np.zeros(values.shape, np.int64)
    measured = samples.times[np.maximum(places, 0)]
    fresh = (places >= 0) & (moments - measured < patience[:, None])
    present = fresh & (np.ascontiguousarray(values).view(np.uint64) != STALE_BITS)
    return Result(values, present), measured


def _steady_ticks(times: Times, moments: Times) -> slice | None:
    """Return the latest tick of each moment as a slice, if the steps are a multiple of an even scan interval."""
    if len(times) < 2 or len(moments) < 2:
        return None
    interval = times.item(1) - times.item(0)
    first, age = divmod(moments.item(0) - times.item(0), interval)
    stride, rest = divmod(moments.item(1) - moments.item(0), interval)
    if first < 0 or stride <= 0 or rest or (times[1:] - interval).tobytes() != times[:-1].tobytes():
        return None
    ticks = slice(first, first + stride * len(moments), stride)
    return ticks if (moments - age).tobytes() == times[ticks].tobytes() else None
