"""Process one request: route, authenticate, read the body, call the handler, encode the response."""

from __future__ import annotations

import asyncio
import hashlib
import inspect
import logging
from functools import partial
from typing import Protocol

from aiohttp import web
from aiohttp.abc import AbstractStreamWriter

from manor.http import limits
from manor.http.access import check_host, check_origin, token_of
from manor.http.api_style import ApiStyle
from manor.http.auth import Authenticator
from manor.http.errors import HttpProblem
from manor.http.formats import Format, encode
from manor.http.message import AuditRecord, Request, Response
from manor.http.routes import Route, RouteMatch, RouteTable, allowed_methods
from manor.http.static_files import CONTENT_SECURITY_POLICY, FindPage, Page
from manor.trust.tokens import Identity

log = logging.getLogger(__name__)


class ServiceConfig(Protocol):
    """The parts of a `Service` that the pipeline reads."""

    routes: RouteTable
    find_page: FindPage | None
    doorkeeper: Authenticator
    allowed_hosts: frozenset[str]
    manners: ApiStyle
    own_headers: dict[str, str]
    body_bytes_max: int
    body_within_s: float


class SentFile(web.FileResponse):
    """A file response that tolerates being prepared twice, as aiohttp does after `send`."""

    async def prepare(self, request: web.BaseRequest) -> AbstractStreamWriter | None:
        return None if self.prepared else await super().prepare(request)


class RequestPipeline:
    """The state of one request."""

    def __init__(self, service: ServiceConfig, request: web.Request) -> None:
        self._service = service
        self._request = request
        self._identity: Identity | None = None
        self._body = b""
        self.changes = request.method not in ("GET", "HEAD")
        self.body_is_broken = False  # if so, the connection cannot be reused

    def asked(self, status: int) -> AuditRecord:
        request = self._request
        return AuditRecord(request.method, request.raw_path, request.remote or "", self._identity, self._body, status)

    async def make(self) -> web.StreamResponse:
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

    @property
    def _method(self) -> str:
        return "GET" if self._request.method == "HEAD" else self._request.method

    def _page(self, path: str) -> web.StreamResponse | None:
        find = self._service.find_page
        page: Page | None = find(path) if find is not None else None
        if page is None:
            return None
        if self._method != "GET":
            raise HttpProblem(405, "static files are read-only", headers={"Allow": "GET, HEAD"})
        headers = self._service.own_headers | {"Cache-Control": page.cache_control}
        if page.file.suffix == ".html":
            headers["Content-Security-Policy"] = CONTENT_SECURITY_POLICY
        return SentFile(page.file, headers=headers)

    async def _handle(self, found: RouteMatch) -> web.StreamResponse:
        route = found.routes.get(self._method)
        if route is None:
            allowed = allowed_methods(found.routes)
            raise HttpProblem(
                405, f"{self._request.method} is not allowed here; use {allowed}", headers={"Allow": allowed}
            )
        self.changes = route.changes and route.method != "GET"
        await self._authorise(route.access, changes=self.changes, body_bytes_max=self._limit(route))
        if route.method != "GET":
            self._check_content_type(route)
            await self._read_body(self._limit(route))
        request = self._message(found)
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
        return Request(
            method=self._method,
            path=found.path,
            format=found.format,
            parameters=found.parameters,
            query={name: request.query[name] for name in request.query},
            query_string=request.raw_path.partition("?")[2],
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
        if not nothing and request.content_type != "application/json":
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
                async for piece in request.content.iter_any():
                    size += len(piece)
                    if size > bytes_max:
                        raise too_large
                    pieces.append(piece)
        except TimeoutError as error:
            raise HttpProblem(408, "timed out reading the body") from error
        except web.RequestPayloadError as error:
            self.body_is_broken = True
            raise HttpProblem(400, "the body is not encoded as its headers say") from error
        self._body = b"".join(pieces)
        return self._body

    async def _respond(self, response: Response, format_: Format) -> web.StreamResponse:
        headers = {"Cache-Control": "no-store", "Vary": "Accept-Encoding"} | self._service.own_headers
        headers |= response.headers
        if response.file is not None:
            if response.content_type is not None:
                headers["Content-Type"] = response.content_type
            return SentFile(response.file, status=response.status, headers=headers)
        wanted = _listed(self._request.headers.get("If-None-Match", ""))
        if "ETag" in headers and headers["ETag"] in wanted:  # skips encoding the body
            return web.Response(status=304, headers=headers)
        body = response.body if response.body is not None else encode(response.data, format_)
        if "ETag" not in headers and self._request.method in ("GET", "HEAD") and response.status == 200:
            is_long = len(body) > limits.READ_AT_ONCE_BYTES_MAX
            headers["ETag"] = await asyncio.to_thread(_etag_of, body) if is_long else _etag_of(body)
            if headers["ETag"] in wanted:
                return web.Response(status=304, headers=headers)
        headers["Content-Type"] = response.content_type or (
            format_.content_type if response.body is None else "application/octet-stream"
        )
        answer = web.Response(body=body, status=response.status, headers=headers)
        if len(body) > limits.COMPRESS_ABOVE_BYTES and "Content-Encoding" not in headers:
            answer.enable_compression()
        return answer


async def send(request: web.Request, response: web.StreamResponse) -> None:
    """Send the response with a timeout, which aiohttp would not apply to a client that stops reading."""
    size = len(response.body) if isinstance(response, web.Response) and isinstance(response.body, bytes) else 0
    if isinstance(response, web.FileResponse):
        size = limits.ANSWER_STEP_BYTES * 16  # its size is known only once it is sent
    try:
        async with asyncio.timeout(limits.ANSWER_WITHIN_S * (1 + size // limits.ANSWER_STEP_BYTES)):
            await response.prepare(request)
            await response.write_eof()
    except TimeoutError:
        log.info("http.reader_too_slow remote=%s path=%s", request.remote, request.path)
        if request.transport is not None:
            request.transport.abort()
    except ConnectionError:
        log.debug("http.reader_gone remote=%s path=%s", request.remote, request.path)


def _etag_of(body: bytes) -> str:
    return f'"{hashlib.sha256(body).hexdigest()[:24]}"'  # most CPUs have instructions for SHA-256


def _listed(header: str) -> list[str]:
    return [entry.strip().removeprefix("W/") for entry in header.split(",")]
