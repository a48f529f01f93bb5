"""PromQL functions on instant vectors: maths, dates, label manipulation and classic histograms."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import numpy as np

from manor.cantal.promql.arrays import Floats, Labels, Mask, Vector, all_set, name_of, of_rows, without
from manor.cantal.promql.diagnostics import Annotations, QueryFailed
from manor.cantal.promql.syntax import NAME, Matcher, Matching, compile_regex

Transform = Callable[..., Floats]

_DAY: Final = np.timedelta64(1, "D")


def _calendar(part: Callable[[Any], Any]) -> Transform:
    """A part of a moment's date (UTC); the moment is in seconds since 1970."""

    def of(seconds: Floats) -> Floats:
        sane = np.isfinite(seconds) & (np.abs(seconds) < 1e14)
        moments = np.trunc(np.where(sane, seconds, 0.0)).astype("datetime64[s]")
        return np.asarray(np.where(sane, part(moments).astype(np.float64), np.nan), np.float64)

    return of


def _since(unit: str, whole: str) -> Callable[[Any], Any]:
    return lambda moment: (
        moment.astype(f"datetime64[{unit}]") - moment.astype(f"datetime64[{whole}]").astype(f"datetime64[{unit}]")
    )


def _days_in_month(moment: Any) -> Any:
    month = moment.astype("datetime64[M]")
    return (month + np.timedelta64(1, "M")).astype("datetime64[D]") - month.astype("datetime64[D]")


def _round(values: Floats, to: Floats | float = 1.0) -> Floats:
    inverse = 1.0 / to  # as Prometheus does it: 0.1 has no exact value, 10 has
    return np.floor(values * inverse + 0.5) / inverse


BY_SAMPLE: Final[Mapping[str, Transform]] = {
    "abs": np.abs, "ceil": np.ceil, "floor": np.floor, "round": _round, "sgn": np.sign, "sqrt": np.sqrt,
    "exp": np.exp, "ln": np.log, "log2": np.log2, "log10": np.log10, "deg": np.degrees, "rad": np.radians,
    "sin": np.sin, "cos": np.cos, "tan": np.tan, "asin": np.arcsin, "acos": np.arccos, "atan": np.arctan,
    "sinh": np.sinh, "cosh": np.cosh, "tanh": np.tanh, "asinh": np.arcsinh, "acosh": np.arccosh, "atanh": np.arctanh,
    "clamp_min": np.maximum, "clamp_max": np.minimum,
    "clamp": lambda values, low, high: np.maximum(low, np.minimum(high, values)),
}  # fmt: skip
BY_MOMENT: Final[Mapping[str, Transform]] = {
    "minute": _calendar(_since("m", "h")),
    "hour": _calendar(_since("h", "D")),
    "day_of_week": _calendar(lambda moment: (moment.astype("datetime64[D]").astype(np.int64) + 4) % 7),
    "day_of_month": _calendar(lambda moment: _since("D", "M")(moment) + _DAY),
    "day_of_year": _calendar(lambda moment: _since("D", "Y")(moment) + _DAY),
    "days_in_month": _calendar(_days_in_month),
    "month": _calendar(lambda moment: _since("M", "Y")(moment).astype(np.int64) + 1),
    "year": _calendar(lambda moment: moment.astype("datetime64[Y]").astype(np.int64) + 1970),
}
OF_NATIVE_HISTOGRAMS: Final = frozenset(
    {"histogram_count", "histogram_sum", "histogram_avg", "histogram_stddev", "histogram_stdvar"}
)


# -- labels ------------------------------------------------------------------------------------------------------------


def label_replace(vector: Vector, to: str, template: str, source: str, pattern: str) -> Vector:
    if not _is_label_name(to):
        raise QueryFailed(f"invalid destination label name in label_replace(): {to}")
    try:
        matching = compile_regex(pattern)
    except ValueError:
        raise QueryFailed(f"invalid regular expression in label_replace(): {pattern}") from None

    def changed(labels: Labels) -> str | None:
        found = matching.fullmatch(dict(labels).get(source, ""))
        return None if found is None else expand_groups(template, found)

    return _relabelled(vector, to, changed)


def label_join(vector: Vector, to: str, separator: str, *sources: str) -> Vector:
    for name in (to, *sources):
        if not _is_label_name(name):
            raise QueryFailed(f"invalid {'destination' if name is to else 'source'} label name in label_join(): {name}")
    return _relabelled(vector, to, lambda labels: separator.join(dict(labels).get(name, "") for name in sources))


def _relabelled(vector: Vector, to: str, text: Callable[[Labels], str | None]) -> Vector:
    labels, unnamed = list(vector.labels), vector.unnamed.copy()
    for i, old in enumerate(vector.labels):
        new = text(old)
        if new is None:
            continue
        pairs = dict(old)
        pairs.pop(to, None)
        if new:
            pairs[to] = new
        labels[i] = tuple(sorted(pairs.items()))
        if to == NAME:
            unnamed[i] = False
    return Vector(labels, vector.values, vector.present, unnamed)


_REFERENCE = re.compile(r"\$(?:\$|\{(\w+)\}|(\w+))")


def expand_groups(template: str, found: Any) -> str:
    """`$1`, `${1}`, `${name}`; the longest name counts, an unknown one is empty."""

    def text(reference: re.Match[str]) -> str:
        name = reference[1] or reference[2]
        if name is None:
            return "$"
        try:
            return found.group(int(name) if name.isdigit() else name) or ""
        except (IndexError, KeyError):
            return ""

    return _REFERENCE.sub(text, template)


def _is_label_name(name: str) -> bool:
    return bool(name)


def absent_labels(matchers: Sequence[Matcher]) -> Labels:
    """Return the labels of `absent()`: those with exactly one equality matcher."""
    known: dict[str, str | None] = {}
    for matcher in matchers:
        exact = matcher.how is Matching.EQUAL and matcher.name not in known
        known[matcher.name] = matcher.text if exact else None
    known.pop(NAME, None)
    return tuple(sorted((name, text) for name, text in known.items() if text))


# -- classic histograms ------------------------------------------------------------------------------------------------


def of_buckets(
    vector: Vector, function: Callable[..., Floats], parameters: Sequence[Floats], notes: Annotations
) -> Vector:
    """One series for each histogram: `function` gets parameters, upper bounds, counts (buckets x steps)."""
    histograms: dict[tuple[Labels, bool], list[tuple[float, int]]] = {}
    for row, labels in enumerate(vector.labels):
        text = dict(labels).get("le", "")
        try:
            bound = float(text)
        except ValueError:
            notes.warn(
                f'bucket label "le" is missing or has a malformed value of "{text}" for metric name "{name_of(labels)}"'
            )
            continue
        key = without(labels, frozenset({"le"})), bool(vector.unnamed[row])
        histograms.setdefault(key, []).append((bound, row))
    steps = vector.values.shape[1]
    values, present = np.full((len(histograms), steps), np.nan), np.zeros((len(histograms), steps), bool)
    for place, ((labels, _), buckets) in enumerate(histograms.items()):
        buckets.sort()
        rows = np.array([row for _, row in buckets])
        here = vector.present[rows]
        bounds = np.array([bound for bound, _ in buckets])
        patterns, which = np.unique(here, axis=1, return_inverse=True)  # mostly one: all buckets at all steps
        for number, pattern in enumerate(patterns.T):
            if not pattern.any():
                continue
            at = np.flatnonzero(which.ravel() == number)
            uppers, first = np.unique(bounds[pattern], return_index=True)
            counts = np.add.reduceat(vector.values[np.ix_(rows[pattern], at)], first, axis=0)
            values[place, at] = function(
                *(one[at] for one in parameters), uppers, _never_falling(counts, labels, notes)
            )
            present[place, at] = True
    labels_only = [labels for labels, _ in histograms]
    return Vector(labels_only, values, present, np.ones(len(histograms), bool))


def _never_falling(counts: Floats, labels: Labels, notes: Annotations) -> Floats:
    """Force cumulative bucket counts to be monotonic; non-atomic scrapes can break that."""
    before = np.fmax.accumulate(counts, axis=0)
    fell = counts[1:] < before[:-1] * (1 - 1e-12)
    if fell.any():
        notes.inform(
            "input to histogram_quantile needed to be fixed for monotonicity (see "
            "https://prometheus.io/docs/prometheus/latest/querying/functions/#histogram_quantile) "
            f'for metric name "{name_of(labels)}"'
        )
    return before


def histogram_quantile(q: Floats, uppers: Floats, counts: Floats) -> Floats:
    """Estimate the q-quantile by linear interpolation within its bucket."""
    last = len(uppers) - 1
    if last < 1 or uppers[-1] != np.inf:
        found: Floats = np.full(counts.shape[1], np.nan)
    else:
        rank = q * counts[-1]
        bucket = np.minimum((counts < rank).sum(axis=0), last)
        steps = np.arange(counts.shape[1])
        below = np.where(bucket > 0, counts[bucket - 1, steps], 0.0)
        lower = np.where(bucket > 0, uppers[bucket - 1], 0.0)
        upper = uppers[bucket]
        inside = lower + (upper - lower) * ((rank - below) / (counts[bucket, steps] - below))
        found = np.where(bucket == last, uppers[last - 1], np.where((bucket == 0) & (upper <= 0), upper, inside))
        found = np.where((counts[-1] == 0) | np.isnan(counts[-1]), np.nan, found)
    found = np.where(q < 0, -np.inf, np.where(q > 1, np.inf, found))
    return np.where(np.isnan(q), np.nan, found)


def histogram_fraction(low: Floats, high: Floats, uppers: Floats, counts: Floats) -> Floats:
    """Estimate the fraction of observations between two values."""
    if uppers[-1] != np.inf:
        return np.full(counts.shape[1], np.nan)
    every = counts[-1]
    share = (_upto(high, uppers, counts) - _upto(low, uppers, counts)) / every
    share = np.where(low >= high, 0.0, share)
    is_unknown = (every == 0) | np.isnan(every) | np.isnan(low) | np.isnan(high)
    return np.asarray(np.where(is_unknown, np.nan, share), np.float64)


def _upto(value: Floats, uppers: Floats, counts: Floats) -> Floats:
    """Estimate the number of observations up to a value, by linear interpolation in its bucket."""
    steps = np.arange(counts.shape[1])
    bucket = np.minimum(np.searchsorted(uppers, value, side="left"), len(uppers) - 1)
    below = np.where(bucket > 0, counts[bucket - 1, steps], 0.0)
    lower = np.where(bucket > 0, uppers[bucket - 1], np.where(uppers[0] > 0, 0.0, -np.inf))
    upper = uppers[bucket]
    share = np.where(np.isinf(upper), 0.0, np.where(np.isinf(lower), 1.0, (value - lower) / (upper - lower)))
    inside = below + (counts[bucket, steps] - below) * np.clip(share, 0.0, 1.0)
    inside = np.where(value == -np.inf, 0.0, np.where(value == upper, counts[bucket, steps], inside))
    return np.where(value == np.inf, counts[-1], inside)


def present_rows(vector: Vector) -> Vector:
    """Without series that have no value at any step."""
    if vector.present.size and all_set(vector.present[:, -1]):
        return vector
    some: Mask = np.asarray(vector.present.any(axis=1))
    return vector if some.all() else of_rows(vector, some)
