"""PromQL binary operators and vector matching."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Hashable, Mapping, Sequence
from itertools import product
from typing import Final

import numpy as np

from manor.cantal.promql.arrays import Floats, Labels, Mask, Places, Vector, empty, of_rows, without
from manor.cantal.promql.diagnostics import QueryFailed
from manor.cantal.promql.syntax import COMPARISONS, NAME, Binary

PAIRS_MAX: Final = 1_000_000  # of matched series

OPERATORS: Final[Mapping[str, Callable[[Floats, Floats], Floats | Mask]]] = {
    "+": np.add, "-": np.subtract, "*": np.multiply, "/": np.divide, "%": np.fmod, "^": np.power, "atan2": np.arctan2,
    "==": np.equal, "!=": np.not_equal, "<": np.less, ">": np.greater, "<=": np.less_equal, ">=": np.greater_equal,
}  # fmt: skip


def with_scalar(binary: Binary, left: Vector | Floats, right: Vector | Floats) -> Vector:
    """Apply an operator between a vector and a scalar."""
    vector = left if isinstance(left, Vector) else right
    assert isinstance(vector, Vector)
    found = OPERATORS[binary.operator](_values(left), _values(right))
    return _outcome(binary, vector, vector.values, found, drops_name=binary.operator not in COMPARISONS)


def _values(side: Vector | Floats) -> Floats:
    return side.values if isinstance(side, Vector) else side


def _outcome(binary: Binary, vector: Vector, kept: Floats, found: Floats | Mask, *, drops_name: bool) -> Vector:
    """A comparison filters samples; with `bool` it returns 0 or 1 instead."""
    present, values = vector.present, found
    if binary.operator in COMPARISONS and not binary.as_bool:
        present, values = present & found.astype(bool), kept
    unnamed = np.ones_like(vector.unnamed) if drops_name or binary.as_bool else vector.unnamed
    return Vector(vector.labels, values.astype(np.float64), present, unnamed)


# -- between series ----------------------------------------------------------------------------------------------------


def _signature(binary: Binary) -> Callable[[Labels], Hashable]:
    """The key on which two series are matched."""
    names = frozenset(binary.labels)
    if binary.on:
        return lambda labels: tuple(pair for pair in labels if pair[0] in names)
    return lambda labels: without(labels, names | {NAME})


def _rows_by_signature(binary: Binary, labels: Sequence[Labels]) -> dict[Hashable, list[int]]:
    rows: dict[Hashable, list[int]] = defaultdict(list)
    signature = _signature(binary)
    for row, one in enumerate(labels):
        rows[signature(one)].append(row)
    return rows


def between_series(binary: Binary, left: Vector, right: Vector) -> Vector:
    """Arithmetic and comparison. Raises QueryFailed if a series has several partners where one is allowed."""
    many, one, many_is_left = (right, left, False) if binary.many == "right" else (left, right, True)
    rows_of_many = _rows_by_signature(binary, many.labels)
    rows_of_one = _rows_by_signature(binary, one.labels)
    if not many.present.any() or not one.present.any():
        return empty(left.values.shape[1])
    for signature, rows in rows_of_one.items():
        if len(rows) > 1:
            _check_unique(one, rows, signature, "right" if many_is_left else "left")
    both = [s for s in rows_of_many if s in rows_of_one]
    if sum(len(rows_of_many[s]) * len(rows_of_one[s]) for s in both) > PAIRS_MAX:
        raise QueryFailed(f"more than {PAIRS_MAX} pairs of series match")
    pairs = np.array([pair for s in both for pair in product(rows_of_many[s], rows_of_one[s])], np.intp).reshape(-1, 2)
    here, there = pairs[:, 0], pairs[:, 1]
    operands = (many.values[here], one.values[there]) if many_is_left else (one.values[there], many.values[here])
    found = OPERATORS[binary.operator](*operands)
    labels = [_joined(binary, many.labels[h], one.labels[t]) for h, t in pairs.tolist()]
    present = many.present[here] & one.present[there]
    matched = _outcome(
        binary, Vector(labels, operands[0], present, many.unnamed[here]), operands[0], found, drops_name=False
    )
    if binary.many is None:
        _check_one_to_one(present, [row for s in both for row in [s] * (len(rows_of_many[s]) * len(rows_of_one[s]))])
    return merge_duplicates(
        matched, "multiple matches for labels: grouping labels must ensure unique matches" if binary.many else None
    )


def _joined(binary: Binary, many: Labels, one: Labels) -> Labels:
    """The labels of a result."""
    if binary.operator not in COMPARISONS:
        many = without(many, frozenset({NAME}))
    if binary.many is None:
        names = frozenset(binary.labels)
        return tuple(pair for pair in many if (pair[0] in names) is binary.on)
    if not binary.included:
        return many
    pairs, gained = dict(many), dict(one)
    for name in binary.included:
        pairs.pop(name, None)
        if gained.get(name):
            pairs[name] = gained[name]
    return tuple(sorted(pairs.items()))


def _check_unique(side: Vector, rows: list[int], signature: Hashable, name: str) -> None:
    at_once = side.present[rows].sum(axis=0)
    if (at_once > 1).any():
        step = int(np.argmax(at_once > 1))
        twice = [side.labels[row] for row in rows if side.present[row, step]][:2]
        assert isinstance(signature, tuple)
        raise QueryFailed(
            f"found duplicate series for the match group {format_labels(signature)} "
            f"on the {name} hand-side of the operation: "
            f"[{format_labels(twice[0])}, {format_labels(twice[1])}];"
            "many-to-many matching not allowed: matching labels must be unique on one side"
        )


def _check_one_to_one(present: Mask, signatures: list[Hashable]) -> None:
    if len(set(signatures)) == len(signatures):
        return
    rows: dict[Hashable, list[int]] = defaultdict(list)
    for row, signature in enumerate(signatures):
        rows[signature].append(row)
    for several in rows.values():
        if len(several) > 1 and (present[several].sum(axis=0) > 1).any():
            raise QueryFailed(
                "multiple matches for labels: many-to-one matching must be explicit (group_left/group_right)"
            )


def set_operation(binary: Binary, left: Vector, right: Vector) -> Vector:
    """`and`, `or`, `unless`, step by step."""
    there = _rows_by_signature(binary, right.labels if binary.operator != "or" else left.labels)
    asked, known = (left, right) if binary.operator != "or" else (right, left)
    signature = _signature(binary)
    has_partner = np.zeros(asked.present.shape, bool)
    for row, labels in enumerate(asked.labels):
        rows = there.get(signature(labels))
        if rows:
            has_partner[row] = known.present[rows].any(axis=0) if len(rows) > 1 else known.present[rows[0]]
    if binary.operator == "and":
        return Vector(left.labels, left.values, left.present & has_partner, left.unnamed)
    rest = Vector(asked.labels, asked.values, asked.present & ~has_partner, asked.unnamed)
    return rest if binary.operator == "unless" else merge_duplicates(concatenate([left, rest]))


# -- combining vectors -------------------------------------------------------------------------------------------------


def concatenate(vectors: Sequence[Vector]) -> Vector:
    """Concatenate vectors."""
    return Vector(
        [labels for vector in vectors for labels in vector.labels],
        np.concatenate([vector.values for vector in vectors]),
        np.concatenate([vector.present for vector in vectors]),
        np.concatenate([vector.unnamed for vector in vectors]),
    )


def merge_duplicates(vector: Vector, refusal: str | None = None) -> Vector:
    """Series with equal labels made one, each with its steps. Raises QueryFailed if two have a value at one step."""
    if len(set(vector.labels)) == len(vector.labels):
        return vector
    rows: dict[Hashable, list[int]] = defaultdict(list)
    for row, labels in enumerate(vector.labels):
        rows[labels, bool(vector.unnamed[row])].append(row)
    firsts: Places = np.array([several[0] for several in rows.values()])
    result = of_rows(vector, firsts)
    result.values, result.present = result.values.copy(), result.present.copy()
    for place, several in enumerate(rows.values()):
        for row in several[1:]:
            new = vector.present[row]
            if (result.present[place] & new).any():
                raise QueryFailed(refusal or "vector cannot contain metrics with the same labelset")
            result.values[place, new] = vector.values[row, new]
            result.present[place] |= new
    return result


def format_labels(labels: Labels) -> str:
    """`{job="node", le="1"}`"""
    from manor.cantal.promql.syntax import quoted

    return "{" + ", ".join(f"{name}={quoted(text)}" for name, text in labels) + "}"
