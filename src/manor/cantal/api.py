"""The agent's native HTTP API: `/v1/...` and `/metrics`. See `prometheus_api.py` for `/api/v1/...`."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import parse_qsl

import msgspec

from manor import VERSION
from manor.cantal import exposition
from manor.cantal.addresses import BadAddress
from manor.cantal.collector import Collector
from manor.cantal.compression import CorruptData
from manor.cantal.fanout.cluster import Cluster
from manor.cantal.fanout.messages import CONTENT_TYPE, PATH, QUESTION_BYTES_MAX, NodeRequest, decode_request, encode
from manor.cantal.promql.diagnostics import QueryTimeout
from manor.cantal.promql.engine import Evaluation, QueryResult, Steps
from manor.cantal.promql.syntax import BadQuery, Matcher, Matching, Selector, parse
from manor.http.errors import HttpProblem
from manor.http.message import Request, Response
from manor.http.read_limits import may_read, may_read_all, with_read_limits
from manor.http.routes import Route
from manor.http.service import Service
from manor.http.trust.keys import SEALED_RECORD_FILE, PurposeKeys

if TYPE_CHECKING:
    from manor.cantal.membership import Membership

WAIT_MS_MAX: Final = 30_000
PROCESSES_WITHIN_S: Final = 5.0
OF_PROCESSES: Final = Matcher("job", Matching.UNEQUAL, "process")


class AgentApi:
    """Handlers for status, health checks, membership and node-to-node requests."""

    def __init__(
        self,
        collector: Collector,
        cluster: Cluster,
        *,
        membership: Callable[[], Membership | None],
        keys: Callable[[], PurposeKeys | None],
        status: Callable[[], dict[str, Any]],
        processes: Callable[[], Any],
    ) -> None:
        self._collector = collector
        self._cluster = cluster
        self._membership = membership
        self._keys = keys
        self._status = status
        self._processes = processes

    def mount(self, service: Service) -> None:
        service.get("/v1/health", self.health, access="-")
        service.get("/-/{check*}", self.probe, access="-")
        service.get("/v1/cluster-record", self.cluster_record, access="-")
        service.get("/v1/status", lambda _: self._status())
        service.get("/v1/peers", self.peers)
        service.add(Route("DELETE", "/v1/peers/{id}", self.remove, "oc"))
        service.post("/v1/join", self.join, access="oc")
        service.get("/v1/processes", self.processes)
        service.add(Route("POST", PATH, self.node_query, "vc", QUESTION_BYTES_MAX, json_body=False, changes=False))
        service.get("/metrics", self.metrics, blocking=True)

    def health(self, _: Request) -> dict[str, Any]:
        age_ms, interval_ms = self._collector.scan_age_ms(), self._collector.options.interval_ms
        if age_ms > 3 * interval_ms + 5_000:
            text = f"the last scan ended {age_ms / 1000:.0f} s ago; expected one every {interval_ms / 1000:g} s"
            raise HttpProblem(503, text)
        return {"ok": True}

    def cluster_record(self, _: Request) -> Response:
        """It is encrypted for the members. A node that missed a key rotation has no other credentials to show."""
        try:
            return Response(body=SEALED_RECORD_FILE.read_bytes(), content_type="application/octet-stream")
        except OSError as error:
            raise HttpProblem(404, "this node has no cluster record; `manor setup` writes one") from error

    def probe(self, request: Request) -> Response:
        """Prometheus's health checks. Both fail when scans have stalled, and `ready` also before the first scan."""
        check = request.parameters["check"]
        if check not in ("healthy", "ready"):
            raise HttpProblem(404, "no such path")
        self.health(request)
        if check == "ready" and self._collector.last_tick is None:
            raise HttpProblem(503, "the first scan has not completed yet")
        return Response(body=f"cantal is {check.title()}.\n".encode(), content_type="text/plain; charset=utf-8")

    # -- the cluster ---------------------------------------------------------------------------------------------------

    def peers(self, _: Request) -> Response | dict[str, Any]:
        membership = self._membership()
        if membership is None:
            return {"now": int(time.time() * 1000), "id": self._status()["id"], "peers": [], "links": []}
        body, etag = membership.document()
        return Response(body=body, content_type="application/json", headers={"ETag": etag})

    async def join(self, request: Request) -> dict[str, Any]:
        membership = self._in_cluster()
        body = request.json()
        if not isinstance(body, dict) or not isinstance(body.get("address"), str):
            raise HttpProblem(400, 'the body has no `address`; expected `{"address": "IP:PORT"}`')
        wait_ms = body.get("wait", 0)
        if not isinstance(wait_ms, int) or isinstance(wait_ms, bool) or not 0 <= wait_ms <= WAIT_MS_MAX:
            raise HttpProblem(400, f"invalid `wait`; expected 0 to {WAIT_MS_MAX} milliseconds")
        try:
            found = await membership.join(body["address"], wait_ms / 1000)
        except BadAddress as error:
            raise HttpProblem(400, str(error)) from error
        if not wait_ms:
            return {"ok": True}
        return {"ok": True, "state": "alive" if found else "unanswered", "id": found.hex() if found else None}

    def remove(self, request: Request) -> dict[str, Any]:
        membership = self._in_cluster()
        try:
            member = bytes.fromhex(request.parameters["id"])
        except ValueError as error:
            raise HttpProblem(400, "invalid machine id; expected 32 hex digits") from error
        try:
            membership.remove(member)
        except ValueError as error:
            from manor.cantal.membership import NoSuchMember

            raise HttpProblem(404 if isinstance(error, NoSuchMember) else 409, str(error)) from error
        return {"ok": True}

    def _in_cluster(self) -> Membership:
        membership = self._membership()
        if membership is None:
            raise HttpProblem(409, "this agent runs without a cluster name; start it with `--cluster-name NAME`")
        return membership

    async def node_query(self, request: Request) -> Response:
        """Serve another node's request. With a cluster key it must be signed, and the response is encrypted."""
        keys, nonce = self._keys(), b""
        if keys is not None:
            if request.identity is None or request.identity.role != "node":
                raise HttpProblem(401, "node requests must be signed; both nodes need the same cluster key")
            nonce = bytes.fromhex(request.headers["Authorization"].split(":")[1])
        try:
            question = decode_request(request.body)
        except CorruptData as error:
            raise HttpProblem(400, str(error)) from error
        if question.version != 1:
            raise HttpProblem(400, f"request version {question.version} is not supported by cantal {VERSION}")
        if question.kind == "processes" and not may_read_all(with_read_limits(request)):
            raise HttpProblem(403, "this token reads only its own projects; use `/v1/processes`")
        try:
            answer = await self._cluster.answer(question)
        except QueryTimeout as error:
            raise HttpProblem(503, str(error)) from error
        body = await asyncio.to_thread(lambda: encode(answer) if keys is None else keys.seal(nonce, encode(answer)))
        return Response(body=body, content_type=CONTENT_TYPE, headers={"Content-Encoding": "identity"})

    async def processes(self, request: Request) -> Response:
        """List the processes of this node, or of the node named by `?node=`."""
        name, own = request.query.get("node"), self._status()["name"]
        if name in (None, own):
            found = await asyncio.to_thread(self._processes)
        else:
            question = NodeRequest(kind="processes")
            answers, missing = await self._cluster.collect(question, lambda one: one == name, PROCESSES_WITHIN_S)
            if missing:
                raise HttpProblem(503, f"{name}: {missing[0].reason}")
            if len(answers) < 2:
                raise HttpProblem(404, f"no node is called `{name}`")
            found = answers[1]
        found = _without_foreign_arguments(found, with_read_limits(request))
        return Response(body=await asyncio.to_thread(msgspec.json.encode, found), content_type="application/json")

    # -- /metrics ------------------------------------------------------------------------------------------------------

    def metrics(self, request: Request) -> Response:
        """Expose the latest value of each of this node's live series."""
        openmetrics = "application/openmetrics-text" in request.headers.get("Accept", "")
        wanted = [text for name, text in parse_qsl(request.query_string) if name == "match[]"]
        try:
            selectors = [parse(text) for text in wanted] or [Selector((OF_PROCESSES,))]
        except BadQuery as error:
            raise HttpProblem(400, str(error)) from error
        found: dict[Any, float] = {}
        for selector in selectors:
            if not isinstance(selector, Selector) or selector.range_ms is not None:
                raise HttpProblem(400, "`match[]` is not a series selector")
            found |= _newest(self._collector, selector)
        meanings = dict(self._collector.store.table.meanings)
        body = exposition.write(found.items(), meanings, openmetrics=openmetrics)
        return Response(body=body.encode(), content_type=exposition.OPENMETRICS if openmetrics else exposition.TEXT)


def _without_foreign_arguments(table: Any, request: Request) -> Any:
    """Leave only the name of each process outside the projects that the request may read.

    That includes the node's own processes, since those that start a container's command have its arguments.
    """
    if may_read_all(request):
        return table
    processes = []
    for process in table["processes"]:
        sandbox, separator, _ = (process["container"] or "").partition(":")
        is_readable = bool(separator) and may_read(request, sandbox)
        processes.append(process if is_readable else process | {"cmdline": [process["name"]]})
    return table | {"processes": processes}


def _newest(collector: Collector, selector: Selector) -> dict[Any, float]:
    now = int(time.time() * 1000)
    answer: QueryResult = Evaluation(collector.store.view(), Steps(now, now), subquery_step_ms=1000).answer(selector)
    vector: Any = answer.value
    pairs: Iterable[tuple[Any, float]] = zip(vector.labels, vector.values[:, 0].tolist(), strict=True)
    return {tuple(pair for pair in labels if pair[0] != "instance"): value for labels, value in pairs}
