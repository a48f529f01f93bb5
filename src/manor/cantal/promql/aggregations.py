"""PromQL aggregation operators: `sum`, `avg`, `topk`, `quantile` and the rest."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping
from typing import Final

import numpy as np

from manor.cantal.promql.arrays import Floats, Labels, Mask, Places, Vector, empty, quantile, reduced, total, variance
from manor.cantal.promql.diagnostics import QueryFailed
from manor.cantal.promql.syntax import NAME, Aggregation

VALUES_MAX: Final = 10_000  # different ones that `count_values` may find


def grouped(aggregation: Aggregation, labels: list[Labels]) -> tuple[list[Labels], Places]:
    """The labels of each group, and the group of each series."""
    names = frozenset(aggregation.labels)
    if aggregation.without:
        names |= {NAME}
    groups: dict[Labels, int] = {}
    of_row = np.empty(len(labels), np.intp)
    for row, one in enumerate(labels):
        key = (
            tuple([pair for pair in one if (pair[0] in names) is not aggregation.without])
            if names or aggregation.without
            else ()
        )
        of_row[row] = groups.setdefault(key, len(groups))
    return list(groups), of_row


def aggregate(aggregation: Aggregation, vector: Vector, parameter: Floats | str | None) -> Vector:
    """Raises QueryFailed."""
    if not len(vector.labels):
        return vector
    labels, group_of = grouped(aggregation, list(vector.labels))
    operation = aggregation.operation
    if operation in ("topk", "bottomk"):
        assert isinstance(parameter, np.ndarray)
        return _best(vector, group_of, parameter, largest=operation == "topk")
    if operation == "count_values":
        assert isinstance(parameter, str)
        return _count_values(vector, labels, group_of, parameter)
    order = np.argsort(group_of, kind="stable")
    starts = np.searchsorted(group_of[order], np.arange(len(labels)))
    ends = np.append(starts[1:], len(order))
    present = vector.present[order].T  # steps x series, those of a group side by side
    values = vector.values[order].T
    count = reduced(np.add, present.astype(np.float64), starts, ends, 0.0)
    unnamed = np.bincount(group_of, vector.unnamed, len(labels)) > 0
    if operation in ("quantile", "stddev", "stdvar"):
        found = np.full(count.shape, np.nan)
        for group, (start, end) in enumerate(zip(starts.tolist(), ends.tolist(), strict=True)):
            members, here = values[:, start:end], present[:, start:end]
            if operation == "quantile":
                assert isinstance(parameter, np.ndarray)
                found[:, group] = quantile(parameter, members, here)
            else:
                found[:, group] = variance(members, here)
        found = np.sqrt(found) if operation == "stddev" else found
    else:
        found = _SIMPLE[operation](values, present, starts, ends, count)
    return Vector(labels, np.ascontiguousarray(found.T), np.ascontiguousarray((count > 0).T), unnamed)


def _sum(values: Floats, present: Mask, starts: Places, ends: Places, _count: Floats) -> Floats:
    return total(np.where(present, values, 0.0), starts, ends)


def _average(values: Floats, present: Mask, starts: Places, ends: Places, count: Floats) -> Floats:
    known, count = np.where(present, values, 0.0), np.maximum(count, 1)
    found = total(known, starts, ends) / count
    if np.isinf(found).any() and not np.isinf(known).any():  # the sum is too large for a float, the average is not
        most = np.max(count)
        found = total(known / most, starts, ends) * (most / count)
    return found


_SIMPLE: Final[Mapping[str, Callable[..., Floats]]] = {
    "sum": _sum,
    "avg": _average,
    "min": lambda v, p, s, e, _: reduced(np.fmin, np.where(p, v, np.nan), s, e, np.nan),
    "max": lambda v, p, s, e, _: reduced(np.fmax, np.where(p, v, np.nan), s, e, np.nan),
    "count": lambda _v, _p, _s, _e, count: count,
    "group": lambda _v, _p, _s, _e, count: np.ones_like(count),
}


def _best(vector: Vector, group_of: Places, parameter: Floats, *, largest: bool) -> Vector:
    """The k best series of each group at each step, best first; equal ones in the order of their labels."""
    if np.isnan(parameter).any():
        raise QueryFailed("Parameter value is NaN")
    if (np.abs(parameter) >= 2**63).any():
        raise QueryFailed(f"Scalar value {parameter[0]:g} overflows int64")
    by_labels = sorted(range(len(vector.labels)), key=lambda row: (group_of[row], vector.labels[row]))
    values = vector.values[by_labels]
    keys = -values if largest else values
    keys = np.where(np.isnan(keys), np.inf, keys)  # NaN is the worst either way
    absent = ~vector.present[by_labels]
    groups = np.broadcast_to(group_of[by_labels][:, None], keys.shape)
    order = np.lexsort((np.isnan(values), keys, absent, groups), axis=0)
    sizes = np.bincount(group_of)
    rank = np.arange(len(order)) - np.repeat(np.cumsum(sizes) - sizes, sizes)
    chosen = np.empty(keys.shape, bool)
    np.put_along_axis(chosen, order, rank[:, None] < np.trunc(parameter), axis=0)
    rows = np.array(by_labels, np.intp)[order[:, 0]] if keys.shape[1] == 1 else np.array(by_labels, np.intp)
    kept = np.empty(vector.present.shape, bool)
    kept[by_labels] = chosen & ~absent
    rows = rows[kept[rows].any(axis=1)]
    return Vector([vector.labels[i] for i in rows.tolist()], vector.values[rows], kept[rows], vector.unnamed[rows])


def _count_values(vector: Vector, labels: list[Labels], group_of: Places, name: str) -> Vector:
    if not name:
        raise QueryFailed(f'invalid label name "{name}"')
    distinct = np.unique(vector.values[vector.present])
    if len(distinct) > VALUES_MAX:
        raise QueryFailed(f"count_values found more than {VALUES_MAX} different values")
    found: dict[Labels, Floats] = defaultdict(lambda: np.zeros(vector.values.shape[1]))
    for value in distinct.tolist():
        equal = vector.present & (np.isnan(vector.values) if np.isnan(value) else vector.values == value)
        for group in np.unique(group_of[equal.any(axis=1)]).tolist():
            pairs = dict(labels[group]) | {name: _written(value)}
            found[tuple(sorted(pairs.items()))] += equal[group_of == group].sum(axis=0)
    if not found:
        return empty(vector.values.shape[1])
    values = np.stack(list(found.values()))
    return Vector(list(found), values, values > 0, np.zeros(len(found), bool))


def _written(value: float) -> str:
    if np.isfinite(value):
        return np.format_float_positional(value, trim="-")
    return "NaN" if np.isnan(value) else "+Inf" if value > 0 else "-Inf"
