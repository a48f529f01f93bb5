"""Encode responses in the Prometheus API's JSON format."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from datetime import UTC, datetime
from typing import Any, Final

import msgspec
import numpy as np

from manor.cantal.exposition import format_float
from manor.cantal.fanout.cluster import ClusterResult, missing_nodes_warning
from manor.cantal.json_points import encode_numbers, encode_points
from manor.cantal.promql.arrays import Floats, Mask, Times, Vector, all_set
from manor.cantal.promql.diagnostics import QueryFailed
from manor.cantal.promql.engine import QueryResult, Steps

SERIES_MAX: Final = 50_000
VALUES_MAX: Final = 5_000_000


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
    """Yield each series as `[[time,"value"],[time,"value"]]`, or as empty bytes if it has no points."""
    for row in range(len(values)):
        stamps, numbers = times, values[row]
        if present is not None and not all_set(present[row]):
            stamps, numbers = times[present[row]], numbers[present[row]]
        yield encode_points(stamps, numbers) if len(stamps) else b""


def format_floats(values: Floats) -> list[str]:
    """Apply `format_float` to an array."""
    return [text.decode() for text in encode_numbers(values)]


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
