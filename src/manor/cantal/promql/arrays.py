"""The engine's data types, and numeric reductions shared by range functions and aggregations.

Values are float64, one row per series. Presence is a separate mask, because an absent value is neither NaN nor 0.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final, Protocol, TypeAlias

import numpy as np
from numpy.typing import NDArray

from manor.cantal.promql.syntax import NAME, Matcher

Labels: TypeAlias = tuple[tuple[str, str], ...]  # sorted by name
Floats: TypeAlias = NDArray[np.float64]
Mask: TypeAlias = NDArray[np.bool_]
Times: TypeAlias = NDArray[np.int64]  # ms since 1970
Places: TypeAlias = NDArray[np.intp]

STALE_BITS: Final = 0x7FF0_0000_0000_0002  # Prometheus's stale marker: here this series ended
CANCELLED: Final = 1e-4  # a sum this small relative to its terms may have lost precision


@dataclass(slots=True)
class Vector:
    """Values of several series at several steps."""

    labels: Sequence[Labels]
    values: Floats  # series x steps
    present: Mask  # series x steps
    unnamed: Mask  # series whose metric name is dropped at the end (delayed name removal)


@dataclass(frozen=True, slots=True)
class Samples:
    """Samples of some series; all share the ticks."""

    times: Times  # ticks
    values: Floats  # series x ticks
    present: Mask | None  # series x ticks; None: all


class Selection(Protocol):
    """Series that were selected."""

    @property
    def labels(self) -> Sequence[Labels]: ...

    @property
    def patience(self) -> Times:
        """Each series' lookback delta in ms: samples this old or older are stale."""
        ...

    def blocks(self) -> Iterator[tuple[slice, Samples]]:
        """Yield the samples in blocks of series."""
        ...


class Source(Protocol):
    """Where samples come from."""

    def select(self, matchers: Sequence[Matcher], back_ms: int | None, first: int, last: int) -> Selection:
        """Select series with the samples needed to evaluate between `first` and `last` (ms), stale markers included.

        `back_ms` is the range; None means each series' lookback delta.
        """
        ...


def empty(steps: int) -> Vector:
    return Vector([], np.zeros((0, steps)), np.zeros((0, steps), bool), np.zeros(0, bool))


def all_set(mask: Mask) -> bool:
    """Return `mask.all()`, without the fixed cost of a numpy reduction, which dominates small queries."""
    return 0 not in mask.tobytes()


def of_rows(vector: Vector, rows: Places | Mask) -> Vector:
    """Return a vector with only these rows."""
    places = np.flatnonzero(rows) if rows.dtype == np.bool_ else rows
    labels = [vector.labels[i] for i in places.tolist()]
    return Vector(labels, vector.values[places], vector.present[places], vector.unnamed[places])


def without(labels: Labels, names: frozenset[str]) -> Labels:
    return tuple(pair for pair in labels if pair[0] not in names)


def name_of(labels: Labels) -> str:
    return dict(labels).get(NAME, "")


# -- reductions over slices of the last axis ---------------------------------------------------------------------------


def reduced(operation: np.ufunc, values: Floats, starts: Places, ends: Places, nothing: float) -> Floats:
    """`operation` over values[..., start:end] of each pair, in compiled code; `nothing` for empty stretches."""
    width, count = values.shape[-1], len(starts)
    shape = (*values.shape[:-1], count)
    if not width or not count or not all(shape):
        return np.full(shape, nothing)
    bounds = np.empty(2 * count, np.intp)
    bounds[0::2], bounds[1::2] = starts, ends
    np.minimum(bounds, width - 1, out=bounds)
    found: Floats = operation.reduceat(values, bounds, axis=-1)[..., 0::2]
    cut = (ends == width) & (starts < width - 1)  # no bound may be the width itself: the last value is still missing
    if cut.any():
        found[..., cut] = operation(found[..., cut], values[..., -1:])
    blank = ends <= starts
    if blank.any():
        found[..., blank] = nothing
    return found


def total(values: Floats, starts: Places, ends: Places) -> Floats:
    """Sum values[..., start:end] for each slice, with compensated summation where cancellation occurs."""
    sums = reduced(np.add, values, starts, ends, 0.0)
    if not values.size or not np.nanmin(values, initial=0.0) < 0 < np.nanmax(values, initial=0.0):
        return sums
    sizes = reduced(np.add, np.abs(values), starts, ends, 0.0)
    rows, places = np.nonzero(~(np.abs(sums) >= CANCELLED * sizes) & ~np.isnan(sizes) & (sizes > 0))
    if len(rows):
        sums[rows, places] = _compensated(values, rows, starts[places], ends[places])
    return sums


def _compensated(values: Floats, rows: Places, starts: Places, ends: Places) -> Floats:
    """Neumaier's summation, all stretches side by side."""
    result, rest = np.zeros(len(rows)), np.zeros(len(rows))
    for at in range(int(np.max(ends - starts))):
        place = starts + at
        inside = place < ends
        value = np.where(inside, values[rows, np.where(inside, place, 0)], 0.0)
        grown = result + value
        lost = np.where(np.abs(result) >= np.abs(value), (result - grown) + value, (value - grown) + result)
        rest = np.where(np.isinf(grown), 0.0, rest + lost)
        result = grown
    return result + rest


def quantile(q: Floats, values: Floats, present: Mask) -> Floats:
    """The q-quantile along the last axis, interpolated; q is broadcast against the other axes.

    NaN counts as smallest. Source: Prometheus's documentation of `quantile` and `quantile_over_time`.
    """
    if not values.shape[-1]:
        return np.full(values.shape[:-1], np.nan)
    keys = np.where(np.isnan(values), -np.inf, np.maximum(values, np.finfo(np.float64).min))  # before what is -Inf
    keys = np.where(present, keys, np.inf)
    order = np.argsort(keys, axis=-1, kind="stable")
    ordered = np.take_along_axis(np.where(present, values, np.inf), order, axis=-1)
    count = present.sum(axis=-1)
    rank = np.clip(np.nan_to_num(q), 0, 1) * (count - 1)
    lower = np.maximum(np.floor(rank), 0).astype(np.intp)
    upper = np.clip(np.minimum(count - 1, lower + 1), 0, None)
    weight = rank - np.floor(rank)
    low = np.take_along_axis(ordered, lower[..., None], axis=-1)[..., 0]
    high = np.take_along_axis(ordered, upper[..., None], axis=-1)[..., 0]
    found = low * (1 - weight) + high * weight  # NaN if one is infinite, as Prometheus has it
    found = np.where(q < 0, -np.inf, np.where(q > 1, np.inf, found))
    return np.asarray(np.where(np.isnan(q) | (count == 0), np.nan, found))


def variance(values: Floats, present: Mask) -> Floats:
    """Population variance along the last axis. Shifting by the first value makes it exactly 0 for constants."""
    count = present.sum(axis=-1)
    first = np.take_along_axis(values, np.argmax(present, axis=-1)[..., None], axis=-1)
    away = np.where(present, values - first, 0.0)
    mean = away.sum(axis=-1) / np.maximum(count, 1)
    return np.asarray(np.where(present, (away - mean[..., None]) ** 2, 0.0).sum(axis=-1) / np.maximum(count, 1))
