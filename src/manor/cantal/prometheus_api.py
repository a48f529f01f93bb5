"""The Prometheus HTTP API (`/api/v1/...`), served for the whole cluster.

Every path accepts GET and form POST. Large responses are encoded and compressed in threads, so that they do not delay
gossip.
"""

from __future__ import annotations

import asyncio
import gzip
import logging
import re
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from datetime import datetime
from operator import add
from typing import Any, Final
from urllib.parse import parse_qsl

import msgspec
import numpy as np

from manor import VERSION
from manor.cantal.exposition import format_float
from manor.cantal.fanout.cluster import Cluster, ClusterResult, missing_nodes_warning
from manor.cantal.fanout.messages import Missing, NodeRequest, QueryPart
from manor.cantal.fanout.split import may_match
from manor.cantal.promql.arrays import Floats, Labels, Mask, Times, Vector
from manor.cantal.promql.diagnostics import QueryFailed, QueryTimeout
from manor.cantal.promql.engine import QueryResult, Steps
from manor.cantal.promql.syntax import NAME, BadQuery, Expression, Selector, kind, parse, to_promql
from manor.config.units import parse_duration
from manor.http.message import Request, Response
from manor.http.routes import Route
from manor.http.service import Service

log = logging.getLogger(__name__)

STEPS_MAX: Final = 11_000
COMPRESS_ABOVE_BYTES: Final = 1024
SERIES_MAX: Final = 50_000
VALUES_MAX: Final = 5_000_000
FOR_EVER_MS: Final = 1 << 52

_SECONDS = re.compile(r"[-+]?(\d+\.?\d*|\.\d+)(e[-+]?\d+)?", re.I)

Arguments = Mapping[str, Sequence[str]]


class ApiError(Exception):
    """An error response in Prometheus's format."""

    def __init__(self, text: str, kind: str = "bad_data", status: int = 400) -> None:
        super().__init__(text)
        self.text, self.kind, self.status = text, kind, status


class PrometheusApi:
    """The request handlers. `now_ms` gives the default evaluation time."""

    def __init__(self, cluster: Cluster, *, query_timeout_s: Callable[[], float], now_ms: Callable[[], int]) -> None:
        self._cluster = cluster
        self._query_timeout_s = query_timeout_s
        self._now_ms = now_ms

    def mount(self, service: Service) -> None:
        paths: dict[str, Callable[[Arguments, Mapping[str, str]], Awaitable[bytes]]] = {
            "query": self.query,
            "query_range": self.query_range,
            "series": self.series,
            "labels": self.labels,
            "label/{name}/values": self.label_values,
            "metadata": self.metadata,
            "targets": self.targets,
            "status/buildinfo": self.build_info,
            "{path*}": self.unknown,
        }
        for path, handler in paths.items():
            for method in ("GET", "POST"):
                service.add(Route(method, f"/api/v1/{path}", _answering(handler), json_body=False, changes=False))

    # -- queries -------------------------------------------------------------------------------------------------------

    async def query(self, arguments: Arguments, _path: Mapping[str, str]) -> bytes:
        at = _time(arguments, "time", self._now_ms())
        return await self._ask(arguments, _expression(arguments), Steps(at, at), instant=True)

    async def query_range(self, arguments: Arguments, _path: Mapping[str, str]) -> bytes:
        start, end = _time(arguments, "start"), _time(arguments, "end")
        if end < start:
            raise ApiError('invalid parameter "end": end timestamp must not be before start time')
        step = _length(arguments, "step")
        if step <= 0:
            text = "zero or negative query resolution step widths are not accepted. Try a positive integer"
            raise ApiError(f'invalid parameter "step": {text}')
        if (end - start) / step > STEPS_MAX:
            text = "exceeded maximum resolution of 11,000 points per timeseries."
            raise ApiError(f"{text} Try decreasing the query resolution (?step=XX)")
        expression = _expression(arguments)
        if kind(expression) in ("range vector", "string"):
            text = f'invalid expression type "{kind(expression)}" for range query, must be Scalar or instant Vector'
            raise ApiError(f'invalid parameter "query": {text}')
        return await self._ask(arguments, expression, Steps(start, end, step), instant=False)

    async def _ask(self, arguments: Arguments, expression: Expression, steps: Steps, *, instant: bool) -> bytes:
        timeout_s = self._query_timeout_s()
        if "timeout" in arguments:
            timeout_s = min(timeout_s, _length(arguments, "timeout") / 1000)
        lookback = _length(arguments, "lookback_delta") if "lookback_delta" in arguments else None
        limit = _limit(arguments)
        outcome = await self._cluster.query(expression, steps, timeout_s=timeout_s, lookback=lookback or None)
        return await asyncio.to_thread(_shown, outcome, steps, instant, limit, self._size())

    def _size(self) -> int:
        return self._cluster.size

    # -- series and names ----------------------------------------------------------------------------------------------

    async def series(self, arguments: Arguments, _path: Mapping[str, str]) -> bytes:
        if not arguments.get("match[]"):
            raise ApiError("no match[] parameter provided")
        return await self._of_series(arguments, lambda found: [dict(labels) for labels in sorted(found)])

    async def labels(self, arguments: Arguments, _path: Mapping[str, str]) -> bytes:
        return await self._of_series(arguments, lambda found: sorted({name for one in found for name, _ in one}))

    async def label_values(self, arguments: Arguments, path: Mapping[str, str]) -> bytes:
        wanted = _unescaped(path["name"])
        return await self._of_series(
            arguments, lambda found: sorted({text for one in found for name, text in one if name == wanted})
        )

    async def _of_series(self, arguments: Arguments, listed: Callable[[set[Labels]], list[Any]]) -> bytes:
        """A list made of the labels of all series that match; in a thread, for they may be very many."""
        start, end = _time(arguments, "start", 0), _time(arguments, "end", FOR_EVER_MS)
        selectors = [_selector(text) for text in arguments.get("match[]", ())]
        texts = [to_promql(selector) for selector in selectors] or [""]
        question = NodeRequest(kind="series", parts=tuple(QueryPart(text, start, end, 1) for text in texts))

        def allowed(name: str) -> bool:
            return not selectors or any(may_match(selector, name) for selector in selectors)

        answers, missing = await self._cluster.collect(question, allowed, self._query_timeout_s())

        def shown() -> bytes:
            found = {tuple(map(tuple, one)) for answer in answers for one in answer or ()}
            return self._listed(arguments, listed(found), missing)

        return await asyncio.to_thread(shown)

    async def metadata(self, arguments: Arguments, _path: Mapping[str, str]) -> bytes:
        answers, missing = await self._cluster.collect(
            NodeRequest(kind="metadata"), lambda _: True, self._query_timeout_s()
        )
        wanted = arguments.get("metric", ("",))[0]
        limit, per_metric = _limit(arguments), _limit(arguments, "limit_per_metric")

        def shown() -> bytes:
            found: dict[str, list[dict[str, str]]] = defaultdict(list)
            for answer in answers:
                for family, (type_, text) in answer.items():
                    one = {"type": "unknown" if type_ == "untyped" else type_, "help": text, "unit": ""}
                    if wanted in ("", family) and one not in found[family]:
                        found[family].append(one)
            chosen = {family: found[family][:per_metric] for family in sorted(found)[:limit] if found[family]}
            return _success(chosen, self._warnings(missing))

        return await asyncio.to_thread(shown)

    def _listed(self, arguments: Arguments, found: list[Any], missing: Sequence[Missing]) -> bytes:
        limit, warnings = _limit(arguments), self._warnings(missing)
        if limit is not None and len(found) > limit:
            found, warnings = found[:limit], [*warnings, "results truncated due to limit"]
        return _success(found, warnings)

    def _warnings(self, missing: Sequence[Missing]) -> list[str]:
        return [missing_nodes_warning(missing, self._size())] if missing else []

    async def targets(self, arguments: Arguments, _path: Mapping[str, str]) -> bytes:
        """Whatever is measured or scraped has the series `up`: that is all we know of targets."""
        now, pool = self._now_ms(), arguments.get("scrapePool", ("",))[0]
        outcome = await self._cluster.query(parse("up"), Steps(now, now), timeout_s=self._query_timeout_s())
        vector = outcome.answer.value
        assert isinstance(vector, Vector)
        active = []
        for pairs, value, is_there in zip(vector.labels, vector.values[:, 0], vector.present[:, 0], strict=True):
            labels = {name: text for name, text in pairs if name != NAME}
            if is_there and pool in ("", labels["job"]) and "dropped" not in arguments.get("state", ()):
                health = {"health": "up" if value else "down", "lastError": ""}
                place = {"scrapePool": labels["job"], "scrapeUrl": labels.get("target", "")}
                active.append({"labels": labels, "discoveredLabels": {}, **place, **health})
        return _success({"activeTargets": active, "droppedTargets": []}, self._warnings(outcome.missing))

    # -- the rest ------------------------------------------------------------------------------------------------------

    async def build_info(self, _arguments: Arguments, _path: Mapping[str, str]) -> bytes:
        """Report a Prometheus version, which clients use for feature detection."""
        nothing = dict.fromkeys(("branch", "buildUser", "buildDate", "goVersion"), "")
        return _success({"version": "3.0.0", "revision": f"cantal-{VERSION}", **nothing})

    async def unknown(self, _arguments: Arguments, path: Mapping[str, str]) -> bytes:
        raise ApiError(f"no such path: /api/v1/{path['path']}", "not_found", 404)


def _answering(
    handler: Callable[[Arguments, Mapping[str, str]], Awaitable[bytes]],
) -> Callable[[Request], Awaitable[Response]]:
    """Wrap a handler with parameter parsing, error responses and gzip."""

    async def handle(request: Request) -> Response:
        status = 200
        try:
            arguments: dict[str, list[str]] = defaultdict(list)
            form = request.body.decode("utf-8", "surrogateescape") if request.method == "POST" else ""
            for text in (request.query_string, form):
                for name, value in parse_qsl(text, keep_blank_values=True):
                    arguments[name].append(value)
            body = await handler(arguments, request.parameters)
        except ApiError as error:
            status, body = error.status, _error(error.kind, error.text)
        except BadQuery as error:
            status, body = 400, _error("bad_data", f'invalid parameter "query": {error}')
        except QueryTimeout as error:
            status, body = 503, _error("timeout", str(error))
        except QueryFailed as error:
            status, body = 422, _error("execution", str(error))
        except Exception:
            log.exception("http.bug path=%s", request.path)
            status, body = 500, _error("internal", "internal error; see the agent's log")
        headers = {}
        if len(body) > COMPRESS_ABOVE_BYTES and "gzip" in request.headers.get("Accept-Encoding", ""):
            body = await asyncio.to_thread(gzip.compress, body, 1)
            headers["Content-Encoding"] = "gzip"
        return Response(body=body, status=status, content_type="application/json", headers=headers)

    return handle


# -- request parameters ------------------------------------------------------------------------------------------------


def _expression(arguments: Arguments) -> Expression:
    return parse(arguments.get("query", ("",))[0])


def _selector(text: str) -> Selector:
    try:
        found = parse(text)
    except BadQuery as error:
        raise ApiError(f'invalid parameter "match[]": {error}') from error
    if not isinstance(found, Selector) or found.range_ms is not None:
        raise ApiError(f'invalid parameter "match[]": `{text}` is not a series selector')
    return found


def _time(arguments: Arguments, name: str, default: int | None = None) -> int:
    """RFC 3339 or seconds, as ms."""
    text = arguments.get(name, ("",))[0]
    if not text and default is not None:
        return default
    try:
        if _SECONDS.fullmatch(text) and abs(float(text)) < FOR_EVER_MS / 1000:
            return round(float(text) * 1000)
        moment = datetime.fromisoformat(text)
        if moment.tzinfo is not None:
            return round(moment.timestamp() * 1000)
    except (ValueError, OverflowError):
        pass
    raise ApiError(f'invalid parameter "{name}": cannot parse "{text}" to a valid timestamp')


def _length(arguments: Arguments, name: str) -> int:
    """`5m` or seconds, as ms."""
    text = arguments.get(name, ("",))[0]
    try:
        seconds = float(text) if _SECONDS.fullmatch(text) else parse_duration(text)
        if abs(seconds) < FOR_EVER_MS / 1000:
            return round(seconds * 1000)
    except ValueError:
        pass
    raise ApiError(f'invalid parameter "{name}": cannot parse "{text}" to a valid duration')


def _limit(arguments: Arguments, name: str = "limit") -> int | None:
    text = arguments.get(name, ("0",))[0]
    if re.fullmatch("[0-9]{1,18}", text) is None:
        raise ApiError(f'invalid parameter "{name}": limit must be non-negative')
    return int(text) or None


def _unescaped(name: str) -> str:
    """`U__a_2e_b` is `a.b`: names that are no identifiers, as Prometheus writes them into paths."""
    if not name.startswith("U__"):
        return name
    try:
        return re.sub(r"__|_([0-9a-fA-F]{1,6})_", lambda one: chr(int(one[1], 16)) if one[1] else "_", name[3:])
    except ValueError:  # beyond the last character there is
        return name


# -- responses ---------------------------------------------------------------------------------------------------------


def _error(type_: str, text: str) -> bytes:
    return msgspec.json.encode({"status": "error", "errorType": type_, "error": text})


def _success(data: Any, warnings: Sequence[str] = (), infos: Sequence[str] = ()) -> bytes:
    document: dict[str, Any] = {"status": "success", "data": data}
    if warnings:
        document["warnings"] = warnings
    if infos:
        document["infos"] = infos
    return msgspec.json.encode(document)


def _shown(outcome: ClusterResult, steps: Steps, instant: bool, limit: int | None, nodes: int) -> bytes:
    answer, missing = outcome.answer, outcome.missing
    warnings = [*([missing_nodes_warning(missing, nodes)] if missing else []), *answer.notes.warnings]
    type_, result, cut = _result(answer, steps, instant, limit)
    if cut:
        warnings.append("results truncated due to limit")
    data = {"resultType": type_, "result": msgspec.Raw(result)}
    document: dict[str, Any] = {"status": "success", "data": data}
    document |= {"warnings": warnings} if warnings else {}
    document |= {"infos": list(answer.notes.infos)} if answer.notes.infos else {}
    document |= {"missing": missing} if missing else {}
    return msgspec.json.encode(document)


def _result(answer: QueryResult, steps: Steps, instant: bool, limit: int | None) -> tuple[str, bytes, bool]:
    """Type and JSON of the result, and whether the limit cut something."""
    value, moment = answer.value, format_float(steps.start / 1000)
    if isinstance(value, str):
        return "string", f"[{moment},{msgspec.json.encode(value).decode()}]".encode(), False
    if isinstance(value, np.ndarray):
        if instant:
            return "scalar", f'[{moment},"{format_float(value[0])}"]'.encode(), False
        value = Vector([()], value[None], np.ones((1, len(value)), bool), np.zeros(1, bool))
    rows: Iterable[tuple[Labels, str]]
    if isinstance(value, Vector):
        _check_size(len(value.labels), int(value.present.sum()))
        if instant:
            numbers = format_floats(value.values[:, 0])
            rows = [
                (labels, f'"value":[{moment},"{text}"]') for labels, text in zip(value.labels, numbers, strict=True)
            ]
        else:
            points = zip(value.labels, _points(steps.times(), value.values, value.present), strict=True)
            rows = sorted((labels, f'"values":[{text}]') for labels, text in points if text)
    else:
        labels, blocks = value
        _check_size(len(labels), sum(block.values.size for block in blocks))
        texts = [text for block in blocks for text in _points(block.times, block.values, block.present)]
        rows = sorted((one, f'"values":[{text}]') for one, text in zip(labels, texts, strict=True) if text)
    shown = list(rows)
    body = ",".join(
        f'{{"metric":{msgspec.json.encode(dict(labels)).decode()},{text}}}' for labels, text in shown[: limit or None]
    )
    type_ = "vector" if instant and isinstance(value, Vector) else "matrix"
    return type_, f"[{body}]".encode(), limit is not None and len(shown) > limit


def _check_size(series: int, values: int) -> None:
    if series > SERIES_MAX or values > VALUES_MAX:
        raise QueryFailed(
            f"the result has {series} series and {values} values; {SERIES_MAX} and {VALUES_MAX} are allowed"
        )


def _points(times: Times, values: Floats, present: Mask | None) -> Iterable[str]:
    """Of each series `[time,"value"],[time,"value"]`. Strings are joined in compiled code."""
    heads = [f'[{text},"' for text in format_floats(times / 1000)]
    for row in range(len(values)):
        if present is None or present[row].all():
            yield '"],'.join(map(add, heads, format_floats(values[row]))) + '"]' if heads else ""
        else:
            places = np.flatnonzero(present[row])
            chosen = [heads[place] for place in places.tolist()]
            yield '"],'.join(map(add, chosen, format_floats(values[row, places]))) + '"]' if chosen else ""


def format_floats(values: Floats) -> list[str]:
    """Each as `exposition.format_float` writes it; usual ones all at once."""
    sizes = np.abs(values)
    if (
        not values.size
        or not np.all(((sizes >= 1e-4) & (sizes < 1e15)) | (values == 0))
        or np.signbit(values[values == 0]).any()
    ):
        return list(map(format_float, values.tolist()))
    text = msgspec.json.encode(values.tolist()).decode()[1:-1]
    return (text + ",").replace(".0,", ",")[:-1].split(",")
