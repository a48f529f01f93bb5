"""The Prometheus HTTP API (`/api/v1/...`), served for the whole cluster.

Every path accepts GET and form POST. Large responses are encoded and compressed in threads, so that they do not delay
gossip.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping, Sequence
from datetime import datetime
from functools import lru_cache
from typing import Any, Final
from urllib.parse import parse_qsl

import msgspec

from manor import VERSION
from manor.cantal import exposition
from manor.cantal.fanout.cluster import Cluster, missing_nodes_warning
from manor.cantal.fanout.messages import Missing, NodeRequest, QueryPart, TargetStatus
from manor.cantal.fanout.split import may_match
from manor.cantal.prometheus_json import encode_result, failure, go_duration, rfc3339, success
from manor.cantal.promql.arrays import Labels, Vector, name_of
from manor.cantal.promql.diagnostics import QueryFailed, QueryTimeout
from manor.cantal.promql.engine import Steps
from manor.cantal.promql.syntax import BadQuery, Expression, Selector, kind, parse, prettify, to_promql
from manor.cantal.store.series import Metadata
from manor.config.units import parse_duration
from manor.http.errors import HttpProblem
from manor.http.message import Request, Response, parse_query
from manor.http.routes import Route
from manor.http.service import Service

log = logging.getLogger(__name__)

STEPS_MAX: Final = 11_000
INLINE_VALUES_MAX: Final = 8000  # about a millisecond of encoding, not worth a thread switch
CACHED_QUERY_CHARACTERS_MAX: Final = 1000
FOR_EVER_MS: Final = 1 << 52

_SECONDS = re.compile(r"[-+]?(\d+\.?\d*|\.\d+)(e[-+]?\d+)?", re.I)

Arguments = Mapping[str, Sequence[str]]
Handler = Callable[[Arguments, Mapping[str, str]], Awaitable[bytes]]  # (parameters, path variables) -> JSON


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
        paths: dict[str, Handler] = {
            "query": self.query,
            "query_range": self.query_range,
            "series": self.series,
            "labels": self.labels,
            "label/{name}/values": self.label_values,
            "metadata": self.metadata,
            "targets": self.targets,
            "targets/metadata": self.target_metadata,
            "scrape_pools": self.scrape_pools,
            "query_exemplars": self.exemplars,
            "format_query": self.format_query,
            "status/buildinfo": self.build_info,
            "{path*}": self.unknown,
        }
        add_routes(service, paths)
        service.get("/federate", self.federate)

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
        limit = parse_limit(arguments)
        outcome = await self._cluster.query(expression, steps, timeout_s=timeout_s, lookback=lookback or None)
        value = outcome.answer.value
        if isinstance(value, Vector) and value.values.size + 20 * len(value.labels) <= INLINE_VALUES_MAX:
            return encode_result(outcome, steps, instant, limit, self._size())
        return await asyncio.to_thread(encode_result, outcome, steps, instant, limit, self._size())

    async def exemplars(self, arguments: Arguments, _path: Mapping[str, str]) -> bytes:
        """Validate the request and return no exemplars, like a Prometheus without exemplar storage."""
        if _time(arguments, "end", FOR_EVER_MS) < _time(arguments, "start", 0):
            raise ApiError("end timestamp must not be before start timestamp")
        _expression(arguments)
        return success([])

    async def format_query(self, arguments: Arguments, _path: Mapping[str, str]) -> bytes:
        return success(prettify(arguments.get("query", ("",))[0]))

    async def federate(self, request: Request) -> Response:
        """Expose the cluster's latest values for the `match[]` selectors, untyped as in Prometheus."""
        now, found = self._now_ms(), dict[Labels, float]()
        try:
            for selector in [_selector(text) for name, text in parse_qsl(request.query_string) if name == "match[]"]:
                outcome = await self._cluster.query(selector, Steps(now, now), timeout_s=self._query_timeout_s())
                vector = outcome.answer.value
                assert isinstance(vector, Vector)
                found.update(zip(vector.labels, vector.values[:, 0].tolist(), strict=True))
        except (ApiError, QueryFailed) as error:
            raise HttpProblem(400 if isinstance(error, ApiError) else 503, str(error)) from error

        def write() -> bytes:
            untyped = dict.fromkeys(map(name_of, found), Metadata("untyped"))
            return exposition.write(found.items(), untyped, openmetrics=False).encode()

        return Response(body=await asyncio.to_thread(write), content_type=exposition.TEXT)

    def _size(self) -> int:
        return self._cluster.size

    # -- series and names ----------------------------------------------------------------------------------------------

    async def series(self, arguments: Arguments, _path: Mapping[str, str]) -> bytes:
        if not arguments.get("match[]"):
            raise ApiError("no match[] parameter provided")
        return await self._of_series(arguments, lambda found: [dict(labels) for labels in sorted(found)])

    async def labels(self, arguments: Arguments, _path: Mapping[str, str]) -> bytes:
        return await self._of_series(arguments, lambda found: sorted({name for one in found for name, _ in one}), "")

    async def label_values(self, arguments: Arguments, path: Mapping[str, str]) -> bytes:
        wanted = _unescaped(path["name"])
        return await self._of_series(
            arguments, lambda found: sorted({text for one in found for name, text in one if name == wanted}), wanted
        )

    async def _of_series(
        self, arguments: Arguments, listed: Callable[[set[Labels]], list[Any]], label: str | None = None
    ) -> bytes:
        """Collect matching series, or just `label` (see `NodeRequest`), and reduce them with `listed`."""
        start, end = _time(arguments, "start", 0), _time(arguments, "end", FOR_EVER_MS)
        selectors = [_selector(text) for text in arguments.get("match[]", ())]
        texts = [to_promql(selector) for selector in selectors] or [""]
        parts, limit = tuple(QueryPart(text, start, end, 1) for text in texts), parse_limit(arguments)
        question = NodeRequest(kind="series", parts=parts, label=label, limit=limit + 1 if limit else 0)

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
        limit, per_metric = parse_limit(arguments), parse_limit(arguments, "limit_per_metric")

        def shown() -> bytes:
            found: dict[str, list[dict[str, str]]] = defaultdict(list)
            for answer in answers:
                for family, (type_, text) in answer.items():
                    one = {"type": "unknown" if type_ == "untyped" else type_, "help": text, "unit": ""}
                    if wanted in ("", family) and one not in found[family]:
                        found[family].append(one)
            chosen = {family: found[family][:per_metric] for family in sorted(found)[:limit] if found[family]}
            return success(chosen, self._warnings(missing))

        return await asyncio.to_thread(shown)

    def _listed(self, arguments: Arguments, found: list[Any], missing: Sequence[Missing]) -> bytes:
        limit, warnings = parse_limit(arguments), self._warnings(missing)
        if limit is not None and len(found) > limit:
            found, warnings = found[:limit], [*warnings, "results truncated due to limit"]
        return success(found, warnings)

    def _warnings(self, missing: Sequence[Missing]) -> list[str]:
        return [missing_nodes_warning(missing, self._size())] if missing else []

    # -- targets -------------------------------------------------------------------------------------------------------

    async def targets(self, arguments: Arguments, _path: Mapping[str, str]) -> bytes:
        targets, warnings = await self._targets()
        pool = arguments.get("scrapePool", ("",))[0]
        active = [
            {
                "labels": target.labels,
                "discoveredLabels": {},
                "scrapePool": target.labels.get("job", ""),
                "scrapeUrl": target.url,
                "globalUrl": target.url,
                "health": "down" if target.last_error else "up" if target.last_scrape else "unknown",
                "lastError": target.last_error,
                "lastScrape": rfc3339(target.last_scrape[0] if target.last_scrape else None),
                "lastScrapeDuration": target.last_scrape[1] if target.last_scrape else 0,
                "scrapeInterval": go_duration(target.interval_s),
                "scrapeTimeout": go_duration(target.timeout_s),
            }
            for target in targets
            if pool in ("", target.labels.get("job")) and "dropped" not in arguments.get("state", ())
        ]
        return success({"activeTargets": active, "droppedTargets": []}, warnings)

    async def scrape_pools(self, _arguments: Arguments, _path: Mapping[str, str]) -> bytes:
        targets, warnings = await self._targets()
        return success({"scrapePools": sorted({target.labels.get("job", "") for target in targets})}, warnings)

    async def target_metadata(self, arguments: Arguments, _path: Mapping[str, str]) -> bytes:
        selector, metric = (arguments.get(name, ("",))[0] for name in ("match_target", "metric"))
        tests = [(one.name, one.test()) for one in _selector(selector).matchers] if selector else []
        targets, warnings = await self._targets()
        found = (
            {"target": target.labels, "type": "unknown" if type_ == "untyped" else type_, "help": text, "unit": ""}
            | ({} if metric else {"metric": family})
            for target in targets
            if all(test(target.labels.get(name, "")) for name, test in tests)
            for family, (type_, text) in target.metadata.items()
            if metric in ("", family)
        )
        return await asyncio.to_thread(lambda: success(list(found)[: parse_limit(arguments)], warnings))

    async def _targets(self) -> tuple[list[TargetStatus], list[str]]:
        timeout_s = self._query_timeout_s()
        answers, missing = await self._cluster.collect(NodeRequest(kind="targets"), lambda _: True, timeout_s)
        targets = [target for answer in answers for target in msgspec.convert(answer, list[TargetStatus])]
        return targets, self._warnings(missing)

    # -- the rest ------------------------------------------------------------------------------------------------------

    async def build_info(self, _arguments: Arguments, _path: Mapping[str, str]) -> bytes:
        """Report a Prometheus version, which clients use for feature detection."""
        nothing = dict.fromkeys(("branch", "buildUser", "buildDate", "goVersion"), "")
        return success({"version": "3.0.0", "revision": f"cantal-{VERSION}", **nothing})

    async def unknown(self, _arguments: Arguments, path: Mapping[str, str]) -> bytes:
        raise ApiError(f"no such path: /api/v1/{path['path']}", "not_found", 404)


def add_routes(service: Service, paths: Mapping[str, Handler]) -> None:
    """Serve handlers below /api/v1/."""
    for path, handler in paths.items():
        for method in ("GET", "POST"):
            service.add(Route(method, f"/api/v1/{path}", _answering(handler), json_body=False, changes=False))


def _answering(handler: Handler) -> Callable[[Request], Awaitable[Response]]:
    """Wrap a handler with parameter parsing and error responses."""

    async def handle(request: Request) -> Response:
        status = 200
        try:
            arguments = request.query_lists
            if request.method == "POST":
                arguments = parse_query(f"{request.query_string}&{request.body.decode('utf-8', 'surrogateescape')}")
            body = await handler(arguments, request.parameters)
        except ApiError as error:
            status, body = error.status, failure(error.kind, error.text)
        except BadQuery as error:
            status, body = 400, failure("bad_data", f'invalid parameter "query": {error}')
        except QueryTimeout as error:
            status, body = 503, failure("timeout", str(error))
        except QueryFailed as error:
            status, body = 422, failure("execution", str(error))
        except Exception:
            log.exception("http.bug path=%s", request.path)
            status, body = 500, failure("internal", "internal error; see the agent's log")
        return Response(body=body, status=status, content_type="application/json")

    return handle


# -- request parameters ------------------------------------------------------------------------------------------------


_parse_cached = lru_cache(256)(parse)  # dashboards repeat their queries


def _expression(arguments: Arguments) -> Expression:
    text = arguments.get("query", ("",))[0]
    return _parse_cached(text) if len(text) <= CACHED_QUERY_CHARACTERS_MAX else parse(text)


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


def parse_limit(arguments: Arguments, name: str = "limit") -> int | None:
    if name not in arguments:
        return None
    text = arguments[name][0]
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
