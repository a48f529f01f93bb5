"""Downsample the in-memory store into intervals of about a minute.

A counter's increase is computed here, from every raw sample. It therefore includes resets, and series that start and
end within one interval, neither of which the values at the interval's ends would show.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, zip_longest
from typing import Final

import numpy as np

from manor.cantal.archive.metrics import ArchivedMetric
from manor.cantal.promql.arrays import Floats, Labels, Places, Times, reduced, without
from manor.cantal.promql.syntax import NAME, Matcher, Matching
from manor.cantal.store.series import Ids
from manor.cantal.store.store import View

RESOLUTION_MS: Final = 60_000
GAP_MS: Final = 150_000  # a longer time without samples means that the agent was not running
_WARM_UP_MS: Final = 20_000  # a starting agent has found all existing series by then
_BASELINE_PAGE_MS: Final = 120_000
_SERIES_AT_ONCE: Final = 128
_DECIMALS: Final = 6  # removes the noise of subtraction, which does not compress


@dataclass(frozen=True, slots=True)
class Rollup:
    """The series of one metric over consecutive intervals. Matrices are series x intervals, with NaN for no sample."""

    labels: Sequence[Labels]
    last: Floats
    summary: Floats  # a counter's increase, or a gauge's maximum
    truncated: bool = False  # series over the limit were left out


class SeriesMatrix:
    """A matrix that gains a row of NaN for each new label set."""

    def __init__(self, columns: int) -> None:
        self._rows: dict[Labels, int] = {}
        self._values = np.empty((0, columns))

    @property
    def labels(self) -> list[Labels]:
        return list(self._rows)

    @property
    def values(self) -> Floats:
        return self._values[: len(self._rows)]

    def add(self, labels: Sequence[Labels], columns: slice, values: Floats, operation: np.ufunc = np.fmax) -> None:
        """Combine the values with those already there, by `np.add` or `np.fmax`. A label set may repeat."""
        if not labels:
            return
        rows = np.array([self._rows.setdefault(series, len(self._rows)) for series in labels])
        if (lacking := len(self._rows) - len(self._values)) > 0:
            spare = np.full((lacking + len(self._values) // 2, self._values.shape[1]), np.nan)
            self._values = np.concatenate([self._values, spare])
        rows, values = _combine_rows(rows, values, operation)
        known = self._values[rows, columns]
        combined = operation(known, values)
        self._values[rows, columns] = np.where(np.isnan(combined), np.fmax(known, values), combined)


def _combine_rows(rows: Places, values: Floats, operation: np.ufunc) -> tuple[Places, Floats]:
    order = rows.argsort(kind="stable")
    starts = np.flatnonzero(np.diff(rows[order], prepend=-1))
    if len(starts) == len(rows):
        return rows, values
    values = values[order]
    combined = np.fmax.reduceat(values, starts)
    if operation is np.add:
        sums = np.add.reduceat(np.where(np.isnan(values), 0.0, values), starts)
        combined = np.where(np.isnan(combined), np.nan, sums)
    return rows[order][starts], combined


def interval_edges(times: Times, after: int, until: int, step_ms: int, *, partial: bool) -> Times:
    """Divide the ticks in (`after`, `until`] into intervals (edge, next edge] that end at multiples of the step.

    A gap becomes one long interval, so that what a counter gained meanwhile is spread over it. With `partial`, the last
    interval may be incomplete.
    """
    pending = times[(times > after) & (times <= until)]
    if not len(pending):
        return pending
    start = max(after, times.item(0) - 1)
    ends = set((-(-pending // step_ms) * step_ms).tolist())
    for resumed in pending[np.diff(pending, prepend=start) > RESOLUTION_MS + _WARM_UP_MS].tolist():
        ends = {end for end in ends if not resumed <= end < resumed + _WARM_UP_MS}
        ends.add(resumed + _WARM_UP_MS)
    if partial:
        ends.add(until)
    return np.array([start, *sorted(end for end in ends if end <= until)], np.int64)


def roll_up(view: View, metric: ArchivedMetric, edges: Times, matchers: Sequence[Matcher] = ()) -> Rollup:
    """Downsample the matching series of a metric."""
    ids = view.table.matching([Matcher(NAME, Matching.EQUAL, metric.name), *matchers])
    last = SeriesMatrix(len(edges) - 1)
    summary = SeriesMatrix(len(edges) - 1)
    dropped = frozenset({metric.summed_over})
    for first in range(0, len(ids), _SERIES_AT_ONCE):
        batch = ids[first : first + _SERIES_AT_ONCE]
        last_values, summaries = _downsample(view, metric, batch, edges)
        used = ~np.isnan(summaries).all(axis=1)
        labels = [without(series, dropped) for series in view.table.labels(batch[used].tolist())]
        last.add(labels, slice(None), last_values[used], np.add)
        summary.add(labels, slice(None), summaries[used], np.add)
    all_labels = last.labels
    kept = _within_limit(all_labels, metric.series_max)
    return Rollup(
        [all_labels[row] for row in kept],
        last.values[kept].round(_DECIMALS) if metric.summed_over else last.values[kept],
        summary.values[kept].round(_DECIMALS) if metric.is_counter else summary.values[kept],
        truncated=len(last.values) > metric.series_max,
    )


def _within_limit(labels: Sequence[Labels], limit: int) -> list[int]:
    """Choose the rows to keep. Projects take turns, so none displaces another, and a histogram is never split."""
    if len(labels) <= limit:
        return list(range(len(labels)))
    projects: dict[str, dict[Labels, list[int]]] = defaultdict(lambda: defaultdict(list))
    for row, series in enumerate(labels):
        projects[project_of(dict(series))][without(series, frozenset({"le"}))].append(row)
    kept: list[int] = []
    for rows in chain.from_iterable(zip_longest(*(groups.values() for groups in projects.values()))):
        if rows and len(kept) + len(rows) <= limit:
            kept += rows
    return kept


def project_of(labels: Mapping[str, str]) -> str:
    return labels.get("sandbox") or labels.get("role", "")


def _downsample(view: View, metric: ArchivedMetric, ids: Ids, edges: Times) -> tuple[Floats, Floats]:
    times, values = read_finite(view, ids, edges.item(0), edges.item(-1))
    bounds = times.searchsorted(edges, "right")
    summary = reduced(np.fmax, values, bounds[:-1], bounds[1:], np.nan)
    absent = np.isnan(summary)
    baseline = np.full(len(ids), np.nan)
    if metric.is_counter and not absent.all():
        sampled = ~absent.all(axis=1)
        first_seen = times[np.isnan(values[sampled]).argmin(axis=1)]
        baseline[sampled] = _baselines(view, metric, ids[sampled], edges.item(0), first_seen)
    filled = _fill_forward(np.column_stack([baseline, values]))
    if metric.is_counter:
        growth = np.diff(filled, axis=1)
        growth = np.nan_to_num(np.where(growth < 0, filled[:, 1:], growth))
        summary = reduced(np.add, growth, bounds[:-1], bounds[1:], 0.0)
    if metric.omit_idle:
        absent |= summary == 0
    return np.where(absent, np.nan, filled[:, bounds[1:]]), np.where(absent, np.nan, summary)


def _baselines(view: View, metric: ArchivedMetric, ids: Ids, at: int, first_seen: Times) -> Floats:
    """Return the value that each counter had at a time: 0 if it did not exist yet, NaN if that is unknown."""
    found = np.full(len(ids), np.nan)
    oldest = view.times.item(0)
    for until in range(at, oldest - 1, -_BASELINE_PAGE_MS):
        unknown = np.isnan(found)
        if not unknown.any():
            return found
        times, values = read_finite(view, ids[unknown], until - _BASELINE_PAGE_MS, until)
        if len(times):
            found[unknown] = _fill_forward(values)[:, -1]
    from_zero = np.array([metric.from_zero_with in dict(series) for series in view.table.labels(ids.tolist())])
    found[np.isnan(found) & from_zero & (first_seen > oldest + _WARM_UP_MS)] = 0.0
    return found


def read_finite(view: View, ids: Ids, after: int, until: int) -> tuple[Times, Floats]:
    """Read raw samples, with NaN for those that are absent, stale or infinite."""
    samples = view.read_between(ids, after, until)
    usable = np.isfinite(samples.values)
    if samples.present is not None:
        usable &= samples.present
    return samples.times, np.where(usable, samples.values, np.nan)


def _fill_forward(values: Floats) -> Floats:
    newest = np.maximum.accumulate(np.where(np.isnan(values), 0, np.arange(values.shape[1])), axis=1)
    return np.take_along_axis(values, newest, axis=1)


def concatenate(earlier: Rollup, later: Rollup) -> Rollup:
    """Join two rollups in time."""
    split = earlier.last.shape[1]
    last = SeriesMatrix(split + later.last.shape[1])
    summary = SeriesMatrix(split + later.last.shape[1])
    for rollup, columns in ((earlier, slice(split)), (later, slice(split, None))):
        last.add(rollup.labels, columns, rollup.last)
        summary.add(rollup.labels, columns, rollup.summary)
    return Rollup(last.labels, last.values, summary.values, earlier.truncated or later.truncated)
