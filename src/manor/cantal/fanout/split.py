"""Which parts of a query each node can evaluate on its own series, and how the answers become one. Pure.

A part is local if uniting what each node says gives the same as evaluating it on all series at once. Every series lives
on one node, and `instance` tells which: so a part is local as long as its result keeps that label apart. An aggregation
over a local part that does not is split where that is exact: each node sends its share of every group.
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
from manor.cantal.promql.operators import united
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
    kind,
    selectors,
)

INSTANCE: Final = "instance"
NOT_LOCAL: Final = frozenset({"absent", "absent_over_time", "scalar", "sort", "sort_desc", "vector", "time", "pi"})
RELABELLING: Final = frozenset({"label_replace", "label_join"})
MERGED_BY: Final = {"sum": "sum", "count": "sum", "min": "min", "max": "max", "group": "group"}
BEST: Final = frozenset({"topk", "bottomk"})


class Part(NamedTuple):
    """Something each node is to evaluate, at these moments."""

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
    """The same on every node: a number or a text made of nothing but numbers and texts."""
    return kind(expression) in ("scalar", "string") and not any(True for _ in selectors(expression))


def is_split(expression: Expression) -> bool:
    """An aggregation of a local part of which each node can send its share."""
    if not isinstance(expression, Aggregation) or not is_local(expression.inner):
        return False
    if expression.operation in BEST:
        return isinstance(expression.parameter, Number)
    return expression.operation in MERGED_BY or expression.operation == "avg"


def parts_of(expression: Expression, times: Times) -> tuple[Part, ...]:
    """What the nodes are asked for this expression, if it is for them; of an average the sum and the count."""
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
    """Collects the parts of a query: an evaluation without data walks it and asks `known` for everything."""

    def __init__(self) -> None:
        self.parts: dict[Part, None] = {}

    def known(self, expression: Expression, times: Times) -> Value | None:
        parts = parts_of(expression, times)
        self.parts.update(dict.fromkeys(parts))
        return empty(len(times)) if parts else None


class Answers:
    """What the nodes said, for the evaluation that does the rest."""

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


class Nowhere:
    """Where an evaluation looks that has all its data from the nodes."""

    def select(self, _matchers: Sequence[Matcher], _back_ms: int | None, _first: int, _last: int) -> NoReturn:
        raise QueryFailed("the parameter of a function over a range must be a number when several nodes are asked")


def merge(part: Part, answers: Sequence[Vector]) -> Vector:
    """The answers of several nodes, or of several groups of nodes, as one. Associative."""
    answers = [answer for answer in answers if len(answer.labels)]
    if not answers:
        return empty(len(part.times))
    everything = united(answers)
    expression = part.expression
    if len(answers) == 1 or is_local(expression):
        return everything
    assert isinstance(expression, Aggregation)
    if expression.operation in BEST:
        assert isinstance(expression.parameter, Number)
        return aggregate(expression, everything, np.full(len(part.times), expression.parameter.value))
    return aggregate(msgspec.structs.replace(expression, operation=MERGED_BY[expression.operation]), everything, None)


def may_match(expression: Expression, name: str) -> bool:
    """Can a node of this name have series that the query looks at?"""
    return any(_allows(selector.matchers, name) for selector in selectors(expression))


def _allows(matchers: Sequence[Matcher], name: str) -> bool:
    return all(matcher.test()(name) for matcher in matchers if matcher.name == INSTANCE)
