"""Encode responses in the Prometheus API's JSON format."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from functools import lru_cache
from typing import Any, Final, cast

import msgspec
import numpy as np

from manor.cantal.exposition import format_float
from manor.cantal.fanout.cluster import ClusterResult, missing_nodes_warning
from manor.cantal.promql.arrays import Floats, Mask, Times, Vector
from manor.cantal.promql.diagnostics import QueryFailed
from manor.cantal.promql.engine import QueryResult, Steps

SERIES_MAX: Final = 50_000
VALUES_MAX: Final = 5_000_000
_ENCODER = msgspec.json.Encoder()


def failure(type_: str, text: str) -> bytes:
    return msgspec.json.encode({"status": "error", "errorType": type_, "error": text})


def success(data: Any, warnings: Sequence[str] = (), infos: Sequence[str] = ()) -> bytes:
    document: dict[str, Any] = {"status": "success", "data": data}
    if warnings:
        document["warnings"] = warnings
    if infos:
        document["infos"] = infos
    return msgspec.json.encode(document)


def encode_result(outcome: ClusterResult, steps: Steps, instant: bool, limit: int | None, nodes: int) -> bytes:
    answer, missing = outcome.answer, outcome.missing
    warnings = [*([missing_nodes_warning(missing, nodes)] if missing else []), *answer.notes.warnings]
    type_, result, cut = _result(answer, steps, instant, limit)
    if cut:
        warnings.append("results truncated due to limit")
    data = {"resultType": type_, "result": result}
    document: dict[str, Any] = {"status": "success", "data": data}
    document |= {"warnings": warnings} if warnings else {}
    document |= {"infos": list(answer.notes.infos)} if answer.notes.infos else {}
    document |= {"missing": missing} if missing else {}
    return msgspec.json.encode(document)


def _result(answer: QueryResult, steps: Steps, instant: bool, limit: int | None) -> tuple[str, list[Any], bool]:
    """Return the result type, the encodable result, and whether the limit truncated it."""
    value, moment = answer.value, format_float(steps.start / 1000)
    if isinstance(value, str):
        return "string", [msgspec.Raw(moment), value], False
    if isinstance(value, np.ndarray):
        if instant:
            return "scalar", [msgspec.Raw(moment), format_float(value[0])], False
        value = Vector([()], value[None], np.ones((1, len(value)), bool), np.zeros(1, bool))
    type_, field = ("vector", "value") if instant and isinstance(value, Vector) else ("matrix", "values")
    if isinstance(value, Vector):
        labels = value.labels
        _check_size(len(labels), int(np.count_nonzero(value.present)))
        if instant:
            texts = [f'[{moment},"{text}"]'.encode() for text in format_floats(value.values[:, 0])]
        else:
            texts = list(_points(steps.times(), value.values, value.present))
    else:
        labels, blocks = value
        _check_size(len(labels), sum(block.values.size for block in blocks))
        texts = [text for block in blocks for text in _points(block.times, block.values, block.present)]
    rows = [(one, text) for one, text in zip(labels, texts, strict=True) if text]
    if type_ == "matrix":
        rows.sort()
    result = [{"metric": dict(one), field: msgspec.Raw(text)} for one, text in rows[: limit or None]]
    return type_, result, limit is not None and len(rows) > limit


def _check_size(series: int, values: int) -> None:
    if series > SERIES_MAX or values > VALUES_MAX:
        raise QueryFailed(
            f"the result has {series} series and {values} values; {SERIES_MAX} and {VALUES_MAX} are allowed"
        )


def _points(times: Times, values: Floats, present: Mask | None) -> Iterable[bytes]:
    """Yield each series as `[[time,"value"],[time,"value"]]`, or as empty bytes if it has no points.

    The values are encoded as one JSON array, whose commas are then replaced. That avoids a string per value.
    """
    for row, numbers in enumerate(values):
        stamps = times
        if present is not None and not present[row].all():
            stamps, numbers = times[present[row]], numbers[present[row]]
        if len(stamps):
            template = _ENCODER.encode(_encodable(numbers))[1:-1].replace(b",", b"%b")
            yield (b"%b" + template + b'"]]') % _value_prefixes(stamps.tobytes())
        else:
            yield b""


@lru_cache(2)  # the series of a result, and the panels of a dashboard, share their times
def _value_prefixes(times: bytes) -> tuple[bytes, ...]:
    """Return the text before each value: `[[time,"` for the first, then `"],[time,"`."""
    seconds = _ENCODER.encode(_encodable(np.frombuffer(times, np.int64) / 1000))[1:-1]
    return tuple((b'[[%b,"' % seconds.replace(b",", b',"\n"],[')).split(b"\n"))


def _encodable(values: Floats) -> list[Any]:
    """Convert values to objects whose JSON encoding equals `format_float`."""
    with np.errstate(invalid="ignore"):
        integers, sizes = values.astype(np.int64), np.abs(values)
        small = sizes < 1e15
        whole = small & (integers.astype(np.float64).view(np.int64) == values.view(np.int64))  # by bits: not -0.0
        if whole.all():
            return cast("list[Any]", integers.tolist())
        objects = values.astype(object)
        objects[whole] = integers[whole]
        found: list[Any] = objects.tolist()
        for index in np.flatnonzero(~whole & ~(small & (sizes >= 1e-4))).tolist():
            found[index] = msgspec.Raw(format_float(found[index]))
    return found


def format_floats(values: Floats) -> list[str]:
    """Apply `format_float` to an array."""
    return _ENCODER.encode(_encodable(values)).decode()[1:-1].split(",") if values.size else []


def rfc3339(seconds: float | None) -> str:
    """Format a Unix time. None is Go's zero time, which means "never"."""
    if seconds is None:
        return "0001-01-01T00:00:00Z"
    return datetime.fromtimestamp(seconds, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def go_duration(seconds: float) -> str:
    """Format a duration like Prometheus: `1h30m`."""
    rest, text = round(seconds * 1000), ""
    for unit, size in (("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1000), ("ms", 1)):
        count, rest = divmod(rest, size)
        text += f"{count}{unit}" if count else ""
    return text or "0s"
