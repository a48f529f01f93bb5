"""The PromQL evaluator, vectorised over all steps of a query.

`Evaluation.value` walks the syntax tree once. A selector yields a series x steps matrix, and functions and operators
map matrices to matrices. An instant query has one step. Step-invariant subexpressions are evaluated once.

The name of a metric is dropped from a result at the very end, as Prometheus's delayed name removal does, so that
`label_replace(rate(...), ...)` can still use it.

The `known` callback supplies subexpressions that other nodes have already evaluated.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, TypeAlias

import numpy as np

from manor.cantal.promql import functions
from manor.cantal.promql.aggregations import aggregate
from manor.cantal.promql.arrays import Floats, Labels, Samples, Source, Times, Vector, empty, name_of, of_rows, without
from manor.cantal.promql.diagnostics import Annotations, QueryFailed
from manor.cantal.promql.operators import (
    OPERATORS,
    between_series,
    merge_duplicates,
    set_operation,
    with_scalar,
)
from manor.cantal.promql.syntax import (
    NAME,
    SETS,
    Aggregation,
    BadQuery,
    Binary,
    Call,
    Expression,
    Negation,
    Number,
    Selector,
    Subquery,
    Text,
    children,
    kind,
    resolve_at_modifiers,
)
from manor.cantal.promql.windows import KEEP_NAME, OVER_RANGE, Result, Windows, latest_samples

Value: TypeAlias = Vector | Floats | str  # Floats: a scalar at each step

SERIES_MAX: Final = 50_000  # of a result, and of any part
VALUES_MAX: Final = 5_000_000
SUBQUERY_STEPS_MAX: Final = 1_000_000
COUNTER_ENDINGS: Final = ("_total", "_sum", "_count", "_bucket")
OF_THE_MOMENT: Final = frozenset({"time", "timestamp", "predict_linear", *functions.BY_MOMENT})


@dataclass(frozen=True, slots=True)
class Steps:
    """When a query is evaluated, ms. An instant query has one step."""

    start: int
    end: int
    step: int = 1

    def times(self) -> Times:
        return np.arange(self.start, self.end + 1, self.step, dtype=np.int64)


@dataclass(frozen=True, slots=True)
class QueryResult:
    """A query result: a scalar per step, a string, a vector, or a range selector's raw samples."""

    value: Value | tuple[Sequence[Labels], list[Samples]]
    notes: Annotations


Known: TypeAlias = Callable[[Expression, Times], Value | None]


class Evaluation:
    """Evaluates one query. `check` is called periodically and may raise to abort."""

    def __init__(
        self,
        source: Source,
        steps: Steps,
        *,
        subquery_step_ms: int,
        known: Known = lambda _expression, _times: None,
        check: Callable[[], None] = lambda: None,
    ) -> None:
        self.notes = Annotations()
        self._source = source
        self._steps = steps
        self._subquery_step_ms = subquery_step_ms
        self._known = known
        self._check = check

    def answer(self, expression: Expression) -> QueryResult:
        """Evaluate a whole query. Raises QueryFailed."""
        expression = resolve_at_modifiers(expression, self._steps.start, self._steps.end)
        with np.errstate(all="ignore"):
            if isinstance(expression, Selector) and expression.range_ms is not None:
                return QueryResult(self._raw(expression), self.notes)
            if isinstance(expression, Subquery):
                raise BadQuery("a subquery alone is not supported; wrap it in a function such as `max_over_time`")
            value = self.value(expression, self._steps.times())
            return QueryResult(drop_metric_names(value) if isinstance(value, Vector) else value, self.notes)

    def partial(self, expression: Expression) -> Value:
        """Evaluate a subexpression without removing metric names. Raises QueryFailed."""
        with np.errstate(all="ignore"):
            return self.value(expression, self._steps.times())

    def value(self, expression: Expression, times: Times) -> Value:
        """Evaluate an expression at the given timestamps."""
        self._check()
        found = self._known(expression, times)
        if found is not None:
            return found
        if len(times) > 1 and _is_constant(expression):
            return _repeated(self._evaluated(expression, times[:1]), len(times))
        value = self._evaluated(expression, times)
        if isinstance(value, Vector):
            if len(value.labels) > SERIES_MAX:
                raise QueryFailed(
                    f"the query touches {len(value.labels)} series at once; at most {SERIES_MAX} are allowed"
                )
            if value.values.size > VALUES_MAX * 4:
                raise QueryFailed("the query has too many values at once; select fewer series or steps")
        return value

    def _evaluated(self, expression: Expression, times: Times) -> Value:
        match expression:
            case Number():
                return np.full(len(times), expression.value)
            case Text():
                return expression.value
            case Selector():
                return self._instant(expression, times)
            case Negation(inner):
                value = self.value(inner, times)
                if isinstance(value, Vector):
                    return Vector(value.labels, -value.values, value.present, np.ones_like(value.unnamed))
                assert isinstance(value, np.ndarray)
                return -value
            case Aggregation():
                vector = self._vector(expression.inner, times)
                parameter = None if expression.parameter is None else self.value(expression.parameter, times)
                assert not isinstance(parameter, Vector)
                if expression.operation == "quantile":
                    self._check_quantile(parameter)
                return functions.present_rows(aggregate(expression, vector, parameter))
            case Binary():
                return self._binary(expression, times)
            case Call():
                return self._call(expression, times)
        raise BadQuery(f"invalid expression type {kind(expression)!r}")

    def _vector(self, expression: Expression, times: Times) -> Vector:
        value = self.value(expression, times)
        assert isinstance(value, Vector)
        return value

    def _scalar(self, expression: Expression, times: Times) -> Floats:
        value = self.value(expression, times)
        assert isinstance(value, np.ndarray)
        return value

    def _text(self, expression: Expression) -> str:
        assert isinstance(expression, Text)
        return expression.value

    # -- selectors -----------------------------------------------------------------------------------------------------

    def _moments(self, expression: Selector | Subquery, times: Times) -> Times:
        """Apply `@` and `offset` to the evaluation timestamps."""
        if expression.at is not None:
            times = np.full(len(times), expression.at, np.int64)
        return times - expression.offset_ms if expression.offset_ms else times

    def _instant(self, selector: Selector, times: Times, *, timestamps: bool = False) -> Vector:
        """Return the newest values, or with `timestamps` when they were measured, in seconds."""
        moments = self._moments(selector, times)
        selection = self._source.select(selector.matchers, LOOK_BACK, moments.item(0), moments.item(-1))
        shape = (len(selection.labels), len(times))
        _check_size(shape)
        values, present = np.empty(shape), np.zeros(shape, bool)
        for rows, samples in selection.blocks():
            self._check()
            result, measured = latest_samples(samples, moments, selection.patience[rows])
            values[rows], present[rows] = measured / 1000 if timestamps else result.values, result.present
        return functions.present_rows(Vector(selection.labels, values, present, np.zeros(shape[0], bool)))

    def _over_range(self, call: Call, times: Times) -> Vector:
        """Evaluate a function that takes a range vector."""
        range_at = next(i for i, one in enumerate(call.arguments) if kind(one) == "range vector")
        ranged = call.arguments[range_at]
        assert isinstance(ranged, Selector | Subquery) and ranged.range_ms is not None
        parameters = [self._scalar(one, times) for i, one in enumerate(call.arguments) if i != range_at]
        if call.function == "quantile_over_time":
            self._check_quantile(parameters[0])
        ends = self._moments(ranged, times)
        starts = ends - ranged.range_ms
        function = OVER_RANGE[call.function]
        results: list[Result] = []
        if isinstance(ranged, Selector):
            selection = self._source.select(ranged.matchers, ranged.range_ms, int(ends[0]), int(ends[-1]))
            labels, unnamed = selection.labels, np.zeros(len(selection.labels), bool)
            _check_size((len(labels), len(times)))
            for _, samples in selection.blocks():
                self._check()
                results.append(function(Windows(samples, starts, ends, times), *parameters))
        else:
            grid, inner = self._subquery(ranged, starts, ends)
            labels, unnamed = inner.labels, inner.unnamed
            samples = Samples(grid, inner.values, None if inner.present.all() else inner.present)
            results.append(function(Windows(samples, starts, ends, times), *parameters))
        values = np.concatenate([result.values for result in results]) if results else np.zeros((0, len(times)))
        present = np.concatenate([result.present for result in results]) if results else np.zeros((0, len(times)), bool)
        if call.function not in KEEP_NAME:
            unnamed = np.ones(len(labels), bool)
        vector = functions.present_rows(Vector(labels, values, present, unnamed))
        if call.function in ("rate", "increase"):
            self._doubt_counters(vector)
        return vector

    def _subquery(self, subquery: Subquery, starts: Times, ends: Times) -> tuple[Times, Vector]:
        """The inner expression at multiples of its step that fall into any window."""
        step = subquery.step_ms or self._subquery_step_ms
        first = (int(starts[0]) // step + 1) * step
        if (int(ends[-1]) - first) // step > SUBQUERY_STEPS_MAX:
            raise QueryFailed(f"a subquery has more than {SUBQUERY_STEPS_MAX} steps")
        grid = np.arange(first, int(ends[-1]) + 1, step, dtype=np.int64)
        if not len(grid):
            return grid, empty(0)
        value = self.value(subquery.inner, grid)
        if isinstance(value, np.ndarray):
            value = _as_vector(value)
        assert isinstance(value, Vector)
        return grid, merge_duplicates(value)

    def _raw(self, selector: Selector) -> tuple[Sequence[Labels], list[Samples]]:
        """Return a range selector's raw samples."""
        assert selector.range_ms is not None
        end = int(self._moments(selector, self._steps.times()[:1])[0])
        selection = self._source.select(selector.matchers, selector.range_ms, end, end)
        _check_size((len(selection.labels), 1))
        blocks = []
        for _, samples in selection.blocks():
            self._check()
            inside = slice(*np.searchsorted(samples.times, [end - selector.range_ms, end], side="right").tolist())
            present = None if samples.present is None else samples.present[:, inside]
            part = Samples(samples.times[inside], samples.values[:, inside], present)
            blocks.append(Samples(part.times, part.values, Windows(part, *[np.zeros(0, np.int64)] * 3).present))
        return selection.labels, blocks

    # -- operators and functions ---------------------------------------------------------------------------------------

    def _binary(self, binary: Binary, times: Times) -> Value:
        left, right = self.value(binary.left, times), self.value(binary.right, times)
        if isinstance(left, Vector) and isinstance(right, Vector):
            if binary.operator in SETS:
                return functions.present_rows(set_operation(binary, left, right))
            return functions.present_rows(between_series(binary, left, right))
        assert not isinstance(left, str) and not isinstance(right, str)
        if isinstance(left, Vector) or isinstance(right, Vector):
            return functions.present_rows(with_scalar(binary, left, right))
        return OPERATORS[binary.operator](left, right).astype(np.float64)

    def _call(self, call: Call, times: Times) -> Value:
        name, arguments = call.function, call.arguments
        if name in OVER_RANGE:
            return self._over_range(call, times)
        if name in functions.BY_MOMENT:
            moments = self._vector(arguments[0], times) if arguments else _as_vector(times / 1000)
            return _changed(moments, functions.BY_MOMENT[name](moments.values))
        if name in functions.BY_SAMPLE:
            return self._by_sample(call, times)
        if name in functions.OF_NATIVE_HISTOGRAMS:  # there are none here
            self._vector(arguments[0], times)
            return empty(len(times))
        handler: Callable[[Call, Times], Value] = getattr(self, f"_call_{name}")
        return handler(call, times)

    def _by_sample(self, call: Call, times: Times) -> Vector:
        vector = self._vector(call.arguments[0], times)
        parameters = [self._scalar(one, times) for one in call.arguments[1:]]
        changed = _changed(vector, functions.BY_SAMPLE[call.function](vector.values, *parameters))
        if call.function == "clamp":
            changed.present = changed.present & ~(parameters[1] < parameters[0])
        return functions.present_rows(changed)

    def _call_time(self, _call: Call, times: Times) -> Value:
        return times / 1000

    def _call_pi(self, _call: Call, times: Times) -> Value:
        return np.full(len(times), np.pi)

    def _call_vector(self, call: Call, times: Times) -> Value:
        return _as_vector(self._scalar(call.arguments[0], times))

    def _call_scalar(self, call: Call, times: Times) -> Value:
        vector = self._vector(call.arguments[0], times)
        only = vector.present.sum(axis=0) == 1
        return np.where(only, np.where(vector.present, vector.values, 0.0).sum(axis=0), np.nan)

    def _call_timestamp(self, call: Call, times: Times) -> Value:
        argument = call.arguments[0]
        if isinstance(argument, Selector):
            vector = self._instant(argument, times, timestamps=True)
            return _changed(vector, vector.values)
        vector = self._vector(argument, times)
        return _changed(vector, np.broadcast_to(times / 1000, vector.values.shape))

    def _call_absent(self, call: Call, times: Times) -> Value:
        return _absence(call, self._vector(call.arguments[0], times))

    def _call_absent_over_time(self, call: Call, times: Times) -> Value:
        return _absence(call, self._vector(Call("present_over_time", call.arguments), times))

    def _call_sort(self, call: Call, times: Times) -> Value:
        return self._sorted(call, times, sign=1)

    def _call_sort_desc(self, call: Call, times: Times) -> Value:
        return self._sorted(call, times, sign=-1)

    def _sorted(self, call: Call, times: Times, *, sign: int) -> Vector:
        vector = self._vector(call.arguments[0], times)
        if self._steps.end > self._steps.start:
            self.notes.warn("sort is ineffective for range queries since results are always ordered by labels")
            return vector
        return of_rows(vector, np.argsort(sign * vector.values[:, 0], kind="stable")) if len(vector.labels) else vector

    def _call_label_replace(self, call: Call, times: Times) -> Value:
        texts = [self._text(one) for one in call.arguments[1:]]
        return merge_duplicates(functions.label_replace(self._vector(call.arguments[0], times), *texts))

    def _call_label_join(self, call: Call, times: Times) -> Value:
        texts = [self._text(one) for one in call.arguments[1:]]
        return merge_duplicates(functions.label_join(self._vector(call.arguments[0], times), *texts))

    def _call_histogram_quantile(self, call: Call, times: Times) -> Value:
        q = self._scalar(call.arguments[0], times)
        self._check_quantile(q)
        return self._of_buckets(call, times, functions.histogram_quantile, q)

    def _call_histogram_fraction(self, call: Call, times: Times) -> Value:
        low, high = (self._scalar(one, times) for one in call.arguments[:2])
        return self._of_buckets(call, times, functions.histogram_fraction, low, high)

    def _of_buckets(self, call: Call, times: Times, function: Callable[..., Floats], *parameters: Floats) -> Vector:
        vector = self._vector(call.arguments[-1], times)
        return functions.of_buckets(vector, function, parameters, self.notes)

    # -- annotations ---------------------------------------------------------------------------------------------------

    def _check_quantile(self, q: Value | None) -> None:
        assert isinstance(q, np.ndarray)
        for value in dict.fromkeys(q[~((q >= 0) & (q <= 1))].tolist()):
            shown = "NaN" if np.isnan(value) else f"{value:g}".replace("inf", "Inf")
            self.notes.warn(f"quantile value should be between 0 and 1, got {shown}")

    def _doubt_counters(self, vector: Vector) -> None:
        for name in {name_of(labels) for labels in vector.labels}:
            if name and not name.endswith(COUNTER_ENDINGS):
                self.notes.inform(
                    f'metric might not be a counter, name does not end in _total/_sum/_count/_bucket: "{name}"'
                )


LOOK_BACK: Final = None  # use each series' lookback delta


def drop_metric_names(vector: Vector) -> Vector:
    """Apply delayed name removal and merge series that become identical. Raises QueryFailed."""
    if any(vector.unnamed.tolist()):
        name = frozenset({NAME})
        labels = [
            without(one, name) if drop else one
            for one, drop in zip(vector.labels, vector.unnamed.tolist(), strict=True)
        ]
        vector = Vector(labels, vector.values, vector.present, np.zeros(len(labels), bool))
    return merge_duplicates(vector)


def _is_constant(expression: Expression) -> bool:
    """Return whether the expression is step-invariant."""
    match expression:
        case Number() | Text():
            return True
        case Selector():
            return expression.at is not None
        case Subquery():
            return expression.at is not None
        case Call(function) if function in OF_THE_MOMENT:
            return False
    return all(map(_is_constant, children(expression)))


def _repeated(value: Value, steps: int) -> Value:
    if isinstance(value, str):
        return value
    if isinstance(value, Vector):
        shape = (len(value.labels), steps)
        return Vector(
            value.labels, np.broadcast_to(value.values, shape), np.broadcast_to(value.present, shape), value.unnamed
        )
    return np.broadcast_to(value, steps)


def _as_vector(values: Floats) -> Vector:
    """One series without labels."""
    return Vector([()], values[None], np.ones((1, len(values)), bool), np.zeros(1, bool))


def _changed(vector: Vector, values: Floats) -> Vector:
    return Vector(vector.labels, values, vector.present, np.ones(len(vector.labels), bool))


def _absence(call: Call, vector: Vector) -> Vector:
    there = np.asarray(vector.present.any(axis=0))
    argument = call.arguments[0]
    labels = functions.absent_labels(argument.matchers) if isinstance(argument, Selector) else ()
    vector = Vector([labels], np.ones((1, len(there))), ~there[None], np.zeros(1, bool))
    return functions.present_rows(vector)


def _check_size(shape: tuple[int, int]) -> None:
    if shape[0] > SERIES_MAX * 4 or shape[0] * shape[1] > VALUES_MAX * 10:
        raise QueryFailed(f"the query touches {shape[0]} series at {shape[1]} steps; select fewer")
