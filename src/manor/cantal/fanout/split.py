"""Query planner: decides which subexpressions are pushed down to nodes, and how results are merged. No I/O.

Every series is stored on the node named by its `instance` label. A subexpression is *local* if it never combines series
of different instances, so the union of the nodes' results is the exact result. An aggregation over a local
subexpression is *split* into partial aggregates where that is exact.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple, NoReturn

import msgspec
import numpy as np

from manor.cantal.promql.aggregations import aggregate
from manor.cantal.promql.arrays import Times, Vector, empty
from manor.cantal.promql.diagnostics import QueryFailed
from manor.cantal.promql.engine import Value
from manor.cantal.promql.operators import concatenate
from manor.cantal.promql.syntax import (
    Aggregation,
    Binary,
    Call,
    Expression,
    Matcher,
    Negation,
    Number,
    Selector,
    Subquery,
    Text,
    children,
    kind,
    selectors,
)

INSTANCE: Final = "instance"
NOT_LOCAL: Final = frozenset({"absent", "absent_over_time", "scalar", "sort", "sort_desc", "vector", "time", "pi"})
RELABELLING: Final = frozenset({"label_replace", "label_join"})
MERGED_BY: Final = {"sum": "sum", "count": "sum", "min": "min", "max": "max", "group": "group"}
BEST: Final = frozenset({"topk", "bottomk"})


class Part(NamedTuple):
    """A subexpression for every node to evaluate, with its steps."""

    expression: Expression
    start: int
    end: int
    step: int

    @property
    def times(self) -> Times:
        return np.arange(self.start, self.end + 1, self.step, dtype=np.int64)


def is_local(expression: Expression) -> bool:
    match expression:
        case Selector():
            return True
        case Subquery() | Negation():
            return is_local(expression.inner)
        case Call(function, arguments):
            if function in NOT_LOCAL or (function in RELABELLING and arguments[1] == Text(INSTANCE)):
                return False
            series = [one for one in arguments if not _is_plain(one)]
            return len(series) == 1 and is_local(series[0])
        case Aggregation():
            keeps = (INSTANCE in expression.labels) is not expression.without
            plain = expression.parameter is None or _is_plain(expression.parameter)
            return keeps and plain and is_local(expression.inner)
        case Binary():
            if _is_plain(expression.left) or _is_plain(expression.right):
                return is_local(expression.right if _is_plain(expression.left) else expression.left)
            matched = (INSTANCE in expression.labels) is expression.on
            return matched and is_local(expression.left) and is_local(expression.right)
    return False


def _is_plain(expression: Expression) -> bool:
    """Return whether this is a scalar or string that depends on no series."""
    return kind(expression) in ("scalar", "string") and not any(True for _ in selectors(expression))


def is_split(expression: Expression) -> bool:
    """Return whether this aggregation can be computed from per-node partial aggregates."""
    if not isinstance(expression, Aggregation) or not is_local(expression.inner):
        return False
    if expression.operation in BEST:
        return isinstance(expression.parameter, Number)
    return expression.operation in MERGED_BY or expression.operation == "avg"


def parts_of(expression: Expression, times: Times) -> tuple[Part, ...]:
    """Return the parts to push down for this expression, if any. `avg` becomes `sum` and `count`."""
    if isinstance(expression, Number | Text) or kind(expression) == "range vector":
        return ()
    if not (is_local(expression) or is_split(expression)):
        return ()
    step = int(times[1] - times[0]) if len(times) > 1 else 1
    grid = (int(times[0]), int(times[-1]), step) if step > 0 else (int(times[0]), int(times[0]), 1)
    if isinstance(expression, Aggregation) and expression.operation == "avg" and not is_local(expression):
        return tuple(Part(msgspec.structs.replace(expression, operation=name), *grid) for name in ("sum", "count"))
    return (Part(expression, *grid),)


class Plan:
    """Collects the parts to push down during a dry-run evaluation."""

    def __init__(self) -> None:
        self.parts: dict[Part, None] = {}

    def known(self, expression: Expression, times: Times) -> Value | None:
        parts = parts_of(expression, times)
        self.parts.update(dict.fromkeys(parts))
        return empty(len(times)) if parts else None


class MergedResults:
    """Supplies the merged node results to the final evaluation."""

    def __init__(self, merged: Mapping[Part, Vector]) -> None:
        self._merged = merged

    def known(self, expression: Expression, times: Times) -> Value | None:
        parts = parts_of(expression, times)
        if not parts:
            return None
        found = self._merged[parts[0]]
        if len(parts) == 2:
            rows = {labels: row for row, labels in enumerate(self._merged[parts[1]].labels)}
            counts = self._merged[parts[1]].values[[rows[labels] for labels in found.labels]]
            found = Vector(found.labels, found.values / np.maximum(counts, 1), found.present, found.unnamed)
        return found


class NoLocalData:
    """The data source of an evaluation whose selectors must all have been pushed down."""

    def select(self, _matchers: Sequence[Matcher], _back_ms: int | None, _first: int, _last: int) -> NoReturn:
        raise QueryFailed("the parameter of a function over a range must be a number in a multi-node query")


def merge(part: Part, answers: Sequence[Vector]) -> Vector:
    """Merge the results of several nodes or relay groups. Associative."""
    answers = [answer for answer in answers if len(answer.labels)]
    if not answers:
        return empty(len(part.times))
    everything = concatenate(answers)
    expression = part.expression
    if len(answers) == 1 or is_local(expression):
        return everything
    assert isinstance(expression, Aggregation)
    if expression.operation in BEST:
        assert isinstance(expression.parameter, Number)
        return aggregate(expression, everything, np.full(len(part.times), expression.parameter.value))
    return aggregate(msgspec.structs.replace(expression, operation=MERGED_BY[expression.operation]), everything, None)


def earliest_read(expression: Expression, start: int) -> int:
    """Return the start of the oldest window that a query reads if its first step is at `start`."""
    if isinstance(expression, Selector | Subquery):
        start = expression.at if isinstance(expression.at, int) else start
        start -= expression.offset_ms + (expression.range_ms or 0)
    return min((earliest_read(child, start) for child in children(expression)), default=start)


def may_match(expression: Expression, name: str) -> bool:
    """Return whether the query's `instance` matchers allow a node with this name."""
    return any(_allows(selector.matchers, name) for selector in selectors(expression))


def _allows(matchers: Sequence[Matcher], name: str) -> bool:
    return all(matcher.test()(name) for matcher in matchers if matcher.name == INSTANCE)
