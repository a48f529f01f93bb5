"""Process one request: route, authenticate, read the body, call the handler, encode the response."""

from __future__ import annotations

import asyncio
import hashlib
import inspect
import logging
from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple, Protocol

from manor.http import limits
from manor.http.access import check_host, check_origin, check_scope, token_of
from manor.http.api_style import ApiStyle
from manor.http.auth import Authenticator, IncomingRequest
from manor.http.connections import ConnectionLimiter
from manor.http.errors import HttpProblem
from manor.http.formats import Format, encode
from manor.http.message import AuditRecord, Request, Response, parse_query
from manor.http.routes import Route, RouteMatch, RouteTable, allowed_methods
from manor.http.static_files import CONTENT_SECURITY_POLICY, FindPage, Page
from manor.http.trust.tokens import Identity

log = logging.getLogger(__name__)

MALFORMED_CHARACTERS_MAX: Final = 100


class ServiceConfig(Protocol):
    """The parts of a `Service` that the pipeline and the servers read."""

    routes: RouteTable
    find_page: FindPage | None
    doorkeeper: Authenticator
    allowed_hosts: frozenset[str]
    manners: ApiStyle
    own_headers: dict[str, str]
    body_bytes_max: int
    body_within_s: float
    gate: ConnectionLimiter
    audit: Callable[[AuditRecord], None] | None


class RequestHead(IncomingRequest, Protocol):
    """A request line and headers, as a server has parsed them."""

    @property
    def raw_headers(self) -> Sequence[tuple[bytes, bytes]]: ...
    @property
    def body_exists(self) -> bool: ...
    @property
    def content_length(self) -> int | None: ...


class BrokenBody(Exception):
    """A request body does not have the transfer or content encoding that its headers declare."""


class Reply(NamedTuple):
    """An encoded response, for a server to send."""

    status: int
    headers: dict[str, str]
    body: bytes | Path = b""

    @property
    def is_compressible(self) -> bool:
        is_long = isinstance(self.body, bytes) and len(self.body) > limits.COMPRESS_ABOVE_BYTES
        return is_long and "Content-Encoding" not in self.headers


class Pipeline:
    """The state of one request."""

    def __init__(self, service: ServiceConfig, request: RequestHead, body: Callable[[], AsyncIterator[bytes]]) -> None:
        """`body` yields the decoded request body in pieces, or raises BrokenBody."""
        self._service = service
        self._request = request
        self._body_pieces = body
        self._method = "GET" if request.method == "HEAD" else request.method
        self._identity: Identity | None = None
        self._body = b""
        self.is_audited = request.method not in ("GET", "HEAD")
        self.body_is_broken = False  # if so, the connection cannot be reused

    def asked(self, status: int) -> AuditRecord:
        request = self._request
        return AuditRecord(request.method, request.raw_path, request.remote or "", self._identity, self._body, status)

    async def run(self) -> Reply:
        """Return the response, which may be an error, and audit the request."""
        request, service = self._request, self._service
        try:
            reply = await self._dispatch()
        except HttpProblem as problem:
            reply = _problem_reply(service, problem, request.headers.get("Accept", ""))
        except Exception:
            log.exception("http.bug method=%s path=%s", request.method, request.raw_path.partition("?")[0])
            bug = HttpProblem(500, "internal error; see the server's log")
            reply = _problem_reply(service, bug, request.headers.get("Accept", ""))
        if service.audit is not None and self.is_audited:
            service.audit(self.asked(reply.status))
        return reply

    async def _dispatch(self) -> Reply:
        request, service = self._request, self._service
        if sum(len(name) + len(value) for name, value in request.raw_headers) > limits.HEADER_BYTES_MAX:
            raise HttpProblem(431, f"the headers have more than {limits.HEADER_BYTES_MAX} bytes")
        check_host(request.headers.get("Host"), service.allowed_hosts)
        path = request.raw_path.partition("?")[0]
        manners = service.manners
        found = service.routes.find(path, manners.formats, manners.other_suffixes)
        if found is None or (self._method not in found.routes and self._method == "GET"):
            page = self._page(path)
            if page is not None:
                return page
        if found is None:
            raise HttpProblem(404, "no such path")
        return await self._handle(found)

    def _page(self, path: str) -> Reply | None:
        find = self._service.find_page
        page: Page | None = find(path) if find is not None else None
        if page is None:
            return None
        if self._method != "GET":
            raise HttpProblem(405, "static files are read-only", headers={"Allow": "GET, HEAD"})
        headers = self._service.own_headers | {"Cache-Control": page.cache_control}
        if page.file.suffix == ".html":
            headers["Content-Security-Policy"] = CONTENT_SECURITY_POLICY
        return Reply(200, headers, page.file)

    async def _handle(self, found: RouteMatch) -> Reply:
        route = found.routes.get(self._method)
        if route is None:
            allowed = allowed_methods(found.routes)
            raise HttpProblem(
                405, f"{self._request.method} is not allowed here; use {allowed}", headers={"Allow": allowed}
            )
        changes = route.changes and route.method != "GET"
        self.is_audited = changes and route.audited
        await self._authorise(route.access, changes=changes, body_bytes_max=self._limit(route))
        if route.method != "GET":
            self._check_content_type(route)
            await self._read_body(self._limit(route))
        request = self._message(found)
        if route.scope is not None:
            route.scope(request)
        elif changes and route.access != "-":
            check_scope(request.identity)
        if route.blocking:
            result = await asyncio.to_thread(route.handler, request)
        else:
            result = route.handler(request)
        if inspect.isawaitable(result):
            result = await result
        return await self._respond(result if isinstance(result, Response) else Response(data=result), found.format)

    def _limit(self, route: Route) -> int:
        return route.body_bytes_max if route.body_bytes_max is not None else self._service.body_bytes_max

    def _message(self, found: RouteMatch) -> Request:
        request = self._request
        query_string = request.raw_path.partition("?")[2]
        arguments = parse_query(query_string)
        return Request(
            method=self._method,
            path=found.path,
            format=found.format,
            parameters=found.parameters,
            query={name: values[0] for name, values in arguments.items()},
            query_lists=arguments,
            query_string=query_string,
            headers=request.headers,
            body=self._body,
            remote=request.remote or "",
            identity=self._identity,
        )

    async def _authorise(self, access: str, *, changes: bool, body_bytes_max: int) -> None:
        """Sets the identity, or raises 401, 403, 429."""
        headers = self._request.headers
        if changes:
            _token, from_cookie = token_of(headers)
            check_origin(headers.get("Origin"), headers.get("Host"), cookie=from_cookie)
        doorkeeper = self._service.doorkeeper
        self._identity = await doorkeeper.identify(self._request, access, partial(self._read_body, body_bytes_max))
        doorkeeper.check(self._identity, access)

    def _check_content_type(self, route: Route) -> None:
        if not (self._service.manners.needs_json_type and route.json_body):
            return
        request = self._request
        nothing = not request.body_exists and "Content-Type" not in request.headers
        media_type = request.headers.get("Content-Type", "").partition(";")[0].strip().lower()
        if not nothing and media_type != "application/json":
            raise HttpProblem(415, "expected `Content-Type: application/json`")

    async def _read_body(self, bytes_max: int) -> bytes:
        """Read and decompress the body; later calls return the same bytes."""
        request = self._request
        if self._body or not request.body_exists:
            return self._body
        too_large = HttpProblem(413, f"the body has more than {bytes_max} bytes")
        if (request.content_length or 0) > bytes_max:
            raise too_large
        pieces: list[bytes] = []
        size = 0
        try:
            async with asyncio.timeout(self._service.body_within_s * (1 + bytes_max // limits.ANSWER_STEP_BYTES)):
                async for piece in self._body_pieces():
                    size += len(piece)
                    if size > bytes_max:
                        raise too_large
                    pieces.append(piece)
        except TimeoutError as error:
            raise HttpProblem(408, "timed out reading the body") from error
        except BrokenBody as error:
            self.body_is_broken = True
            raise HttpProblem(400, "the body is not encoded as its headers say") from error
        self._body = b"".join(pieces)
        return self._body

    async def _respond(self, response: Response, format_: Format) -> Reply:
        headers = {"Cache-Control": "no-store", "Vary": "Accept-Encoding"} | self._service.own_headers
        headers |= response.headers
        if response.file is not None:
            if response.content_type is not None:
                headers["Content-Type"] = response.content_type
            return Reply(response.status, headers, response.file)
        wanted = parse_etags(self._request.headers.get("If-None-Match", ""))
        if "ETag" in headers and headers["ETag"] in wanted:  # skips encoding the body
            return Reply(304, headers)
        body = response.body if response.body is not None else encode(response.data, format_)
        if "ETag" not in headers and self._request.method in ("GET", "HEAD") and response.status == 200:
            is_long = len(body) > limits.READ_AT_ONCE_BYTES_MAX
            headers["ETag"] = await asyncio.to_thread(_etag_of, body) if is_long else _etag_of(body)
            if headers["ETag"] in wanted:
                return Reply(304, headers)
        headers["Content-Type"] = response.content_type or (
            format_.content_type if response.body is None else "application/octet-stream"
        )
        return Reply(response.status, headers, body)


def malformed_reply(service: ServiceConfig, reason: str) -> Reply:
    """Return the response to unparsable HTTP."""
    return _problem_reply(service, HttpProblem(400, f"malformed HTTP request: {reason[:MALFORMED_CHARACTERS_MAX]}"), "")


def _problem_reply(service: ServiceConfig, problem: HttpProblem, accept: str) -> Reply:
    headers = service.own_headers | {"Cache-Control": "no-store", "Content-Type": "application/json"} | problem.headers
    if service.manners.says_ok or "text/html" not in accept or "application/json" in accept:
        return Reply(problem.status, headers, encode(service.manners.document(problem), Format.JSON))
    import html  # deferred: its entity table takes 0.5 MiB

    headers |= {"Content-Security-Policy": CONTENT_SECURITY_POLICY, "Content-Type": "text/html; charset=utf-8"}
    text = f"<!doctype html>\n<title>{problem.status}</title>\n<p>{html.escape(problem.text)}</p>\n"
    return Reply(problem.status, headers, text.encode())


def _etag_of(body: bytes) -> str:
    return f'"{hashlib.sha256(body).hexdigest()[:24]}"'  # most CPUs have instructions for SHA-256


def parse_etags(header: str) -> list[str]:
    return [entry.strip().removeprefix("W/") for entry in header.split(",")]
