"""PromQL over the store and its archive.

Each step has one source. If its window is within the store's retention, it is evaluated on raw samples as usual.
Otherwise the whole window is read at the archive's resolution, so no window has a seam.

`rate`, `increase` and a gauge's `max_over_time` use the intervals' summaries, one segment at a time. A `sum` or `max`
around them is applied while reading, so memory does not grow with the number of releases. Other functions see each
interval's last sample.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final

import numpy as np

from manor.cantal.archive.archive import Archive
from manor.cantal.archive.reader import Piece, Reader, archived_metric
from manor.cantal.archive.rollup import GAP_MS, RESOLUTION_MS, SeriesMatrix, read_finite, roll_up
from manor.cantal.promql import functions
from manor.cantal.promql.aggregations import aggregate
from manor.cantal.promql.arrays import Floats, Labels, Samples, Times, Vector, reduced
from manor.cantal.promql.diagnostics import QueryFailed
from manor.cantal.promql.engine import VALUES_MAX, Evaluation, Steps, Value
from manor.cantal.promql.syntax import Aggregation, Call, Expression, Selector, to_promql
from manor.cantal.promql.windows import KEEP_NAME, OVER_RANGE, Result, Windows, latest_samples
from manor.cantal.store.store import View

_LOOKBACK_MS: Final = RESOLUTION_MS + 1
_RAW_SPACING_MS: Final = 10_000  # of the series that are read least often
_BATCH_MS: Final = 12 * 3_600_000  # of steps whose samples are unpacked together
_FEW_STEPS: Final = 16  # of one segment; with more, it is faster to add up its series first
_COUNTER_FUNCTIONS: Final = ("rate", "increase")


class ArchiveEvaluation(Evaluation):
    """An evaluation that reads old steps from the archive."""

    def __init__(
        self, archive: Archive, source: View, steps: Steps, *, subquery_step_ms: int, check: Callable[[], None]
    ) -> None:
        super().__init__(source, steps, subquery_step_ms=subquery_step_ms, check=check)
        self._archive = archive
        self._view = source
        self._horizon = archive.horizon

    def _split(self, selector: Selector, times: Times) -> tuple[Reader, Times] | None:
        """If the first steps need the archive, return a reader and the ends of their windows."""
        ends = self._moments(selector, times)
        range_ms = selector.range_ms or 0
        # An instant selector looks back too, so it changes over a little earlier.
        count = int(ends.searchsorted(self._horizon + (range_ms or _RAW_SPACING_MS)))
        metric = archived_metric(selector.matchers, self._archive.node) if count else None
        if metric is None:
            if ends.item(0) - range_ms < self._horizon - GAP_MS and len(self._view.table.matching(selector.matchers)):
                self.notes.inform(f"{to_promql(selector)} is not archived, so only its recent samples were read")
            return None
        reader = Reader(self._archive, metric, selector.matchers, self.notes, self._check)
        reader.note_gaps(ends.item(0) - range_ms, ends.item(-1))
        return reader, ends[:count]

    def _evaluated(self, expression: Expression, times: Times) -> Value:
        match expression:
            case Aggregation(operation="sum", inner=Call("rate" | "increase") as call):
                return aggregate(expression, self._over_range(call, times, expression), None)
            case Aggregation(operation="max", inner=Call("max_over_time") as call):
                return aggregate(expression, self._over_range(call, times, expression), None)
        return super()._evaluated(expression, times)

    def _instant(self, selector: Selector, times: Times, *, timestamps: bool = False) -> Vector:
        split = self._split(selector, times)
        if split is None:
            return super()._instant(selector, times, timestamps=timestamps)
        reader, ends = split

        def evaluate(samples: Samples, steps: slice) -> Result:
            result, measured = latest_samples(samples, ends[steps], np.full(len(samples.values), _LOOKBACK_MS))
            return Result(measured / 1000, result.present) if timestamps else result

        old = _from_samples(reader, ends - _LOOKBACK_MS, ends, evaluate)
        rest = times[len(ends) :]
        recent = super()._instant(selector, rest, timestamps=timestamps) if len(rest) else None
        return _join(old, recent, len(times), unnamed=False)

    def _over_range(self, call: Call, times: Times, outer: Aggregation | None = None) -> Vector:
        """With `outer`, old steps may be aggregated already."""
        selector = next((argument for argument in call.arguments if isinstance(argument, Selector)), None)
        split = None if selector is None else self._split(selector, times)
        if selector is None or split is None:
            return self._over_raw_range(call, times)
        reader, ends = split
        starts = ends - (selector.range_ms or 0)
        parameters = [self._scalar(argument, times) for argument in call.arguments if argument is not selector]

        def evaluate(samples: Samples, steps: slice) -> Result:
            windows = Windows(samples, starts[steps], ends[steps], times[steps])
            return OVER_RANGE[call.function](windows, *(parameter[steps] for parameter in parameters))

        if call.function in (_COUNTER_FUNCTIONS if reader.metric.is_counter else ("max_over_time",)):
            old = _from_summaries(reader, starts, ends, outer)
            if call.function == "rate":
                old.values[:] /= (ends - starts) / 1000
        else:
            old = _from_samples(reader, starts, ends, evaluate)
        rest = times[len(ends) :]
        recent = self._over_raw_range(call, rest) if len(rest) else None
        if recent is not None and outer is not None:
            recent = aggregate(outer, recent, None)
        return _join(old, recent, len(times), unnamed=call.function not in KEEP_NAME)

    def _over_raw_range(self, call: Call, times: Times) -> Vector:
        selector = call.arguments[0]
        if call.function != "increase" or not isinstance(selector, Selector):
            return super()._over_range(call, times)
        metric = archived_metric(selector.matchers, self._archive.node)
        if metric is None or not metric.exact_increase:
            return super()._over_range(call, times)
        ends = self._moments(selector, times)
        starts = ends - (selector.range_ms or 0)
        edges = np.array(sorted({*starts.tolist(), *ends.tolist()}), np.int64)
        _check_size(len(self._view.table.matching(selector.matchers)) * len(edges))
        rollup = roll_up(self._view, replace(metric, omit_idle=False), edges, selector.matchers)
        values = _increases(Piece(edges, list(rollup.labels), rollup.summary), starts, ends)
        return functions.present_rows(Vector(rollup.labels, values, ~np.isnan(values), np.ones(len(values), bool)))

    def _raw(self, selector: Selector) -> tuple[Sequence[Labels], list[Samples]]:
        split = self._split(selector, self._steps.times()[:1])
        if split is None:
            return super()._raw(selector)
        reader, ends = split
        end = ends.item(0)
        start = end - (selector.range_ms or 0)
        pieces = _last_values(reader, start, min(end, self._horizon))
        view = reader.snapshot.view
        ids = view.table.matching(selector.matchers)
        _check_size(len(ids) * int(view.times.searchsorted(end)))
        times, values = read_finite(view, ids, self._horizon, end)
        pieces.append(Piece(np.append(self._horizon, times), view.table.labels(ids.tolist()), values))
        labels, samples = _as_samples(pieces)
        return labels, [samples]


def _from_summaries(reader: Reader, starts: Times, ends: Times, outer: Aggregation | None) -> SeriesMatrix:
    """Return each window's increase or maximum."""

    def is_wanted(label: str) -> bool:
        return outer is None or (label in outer.labels) is not outer.without

    found = SeriesMatrix(len(ends))
    for piece in reader.pieces("summary", starts.item(0), ends.item(-1), is_wanted):
        steps = slice(ends.searchsorted(piece.edges[0], "right"), starts.searchsorted(piece.edges[-1]))
        if steps.start >= steps.stop:
            continue
        _check_size(len(piece.labels) * (steps.stop - steps.start))
        if reader.metric.is_counter:
            counters = _summed(piece) if outer is not None and steps.stop - steps.start > _FEW_STEPS else piece
            found.add(counters.labels, steps, _increases(counters, starts[steps], ends[steps]), np.add)
        else:
            found.add(piece.labels, steps, _maxima(piece, starts[steps], ends[steps]))
        _check_size(found.values.size)
    return found


def _summed(piece: Piece) -> Piece:
    sums = SeriesMatrix(piece.values.shape[1])
    sums.add(piece.labels, slice(None), piece.values, np.add)
    return Piece(piece.edges, sums.labels, sums.values)


def _increases(piece: Piece, starts: Times, ends: Times) -> Floats:
    """An interval that a window covers in part counts in proportion, so adjacent windows add up exactly."""
    edges = piece.edges
    first = edges[1:].searchsorted(starts, "right")
    last = edges[:-1].searchsorted(ends) - 1
    widths = np.diff(edges)
    before = np.maximum(starts - edges[first], 0) / widths[first]
    beyond = np.maximum(edges[last + 1] - ends, 0) / widths[last]
    has_gaps = np.isnan(piece.values).any()
    values = np.fmax(piece.values, 0.0) if has_gaps else piece.values
    sums = reduced(np.add, values, first, last + 1, 0.0)
    sums -= values[:, first] * before + values[:, last] * beyond
    if not has_gaps:
        return sums
    return np.where(np.isnan(reduced(np.fmax, piece.values, first, last + 1, np.nan)), np.nan, sums)


def _maxima(piece: Piece, starts: Times, ends: Times) -> Floats:
    sampled_from = np.maximum(piece.edges[:-1], piece.edges[1:] - RESOLUTION_MS)  # a long interval is mostly a gap
    first = piece.edges[1:].searchsorted(starts, "right")
    return reduced(np.fmax, piece.values, first, sampled_from.searchsorted(ends), np.nan)


def _from_samples(
    reader: Reader, starts: Times, ends: Times, evaluate: Callable[[Samples, slice], Result]
) -> SeriesMatrix:
    """Evaluate batches of steps on the last sample of each interval."""
    found = SeriesMatrix(len(ends))
    first = 0
    while first < len(ends):
        steps = slice(first, int(ends.searchsorted(ends[first] + max(_BATCH_MS, ends[first] - starts[first]))))
        if pieces := _last_values(reader, starts.item(first), ends.item(steps.stop - 1)):
            labels, samples = _as_samples(pieces)
            _check_size(max(len(labels), len(found.values)) * len(ends))
            result = evaluate(samples, steps)
            found.add(labels, steps, np.where(result.present, result.values, np.nan))
        first = steps.stop
    return found


def _last_values(reader: Reader, after: int, until: int) -> list[Piece]:
    """Read the intervals that end within a period."""
    pieces = []
    size = 0
    for edges, labels, values in reader.pieces("last", after, until):
        if count := int(edges[1:].searchsorted(until, "right")):
            pieces.append(Piece(edges[: count + 1], labels, values[:, :count]))
        size += values.size
        _check_size(size)
    return pieces


def _as_samples(pieces: Sequence[Piece]) -> tuple[list[Labels], Samples]:
    times = np.concatenate([piece.edges[1:] for piece in pieces])
    _check_size(len({series for piece in pieces for series in piece.labels}) * len(times))
    matrix = SeriesMatrix(len(times))
    first = 0
    for piece in pieces:
        stop = first + piece.values.shape[1]
        matrix.add(piece.labels, slice(first, stop), piece.values)
        first = stop
    order = times.argsort(kind="stable")  # segments overlap after the clock was set back
    order = order[np.diff(times[order], prepend=-1) > 0]
    values = matrix.values.take(order, axis=1)
    return matrix.labels, Samples(times[order], values, ~np.isnan(values))


def _join(old: SeriesMatrix, recent: Vector | None, steps: int, *, unnamed: bool) -> Vector:
    labels = list(dict.fromkeys([*old.labels, *(recent.labels if recent else ())]))
    count, split = old.values.shape
    _check_size(count * steps)
    values = np.full((len(labels), steps), np.nan)
    values[:count, :split] = old.values
    present = ~np.isnan(values)
    if recent is not None:
        row_of = {series: row for row, series in enumerate(labels)}
        rows = [row_of[series] for series in recent.labels]
        values[rows, split:] = recent.values
        present[rows, split:] = recent.present
    return functions.present_rows(Vector(labels, values, present, np.full(len(labels), unnamed)))


def _check_size(values: int) -> None:
    if values > 2 * VALUES_MAX:
        raise QueryFailed("the query reads too much of the archive at once; select fewer series or a shorter period")
