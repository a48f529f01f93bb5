"""The HTTP server of both agents.

    service = Service(name="cantal", version=VERSION, tokens=None, open_to_loopback=True, manners=FORGIVING)
    service.get("/status", lambda request: state.status())                 # plain data, or a message.Response
    service.post("/add_host", add_host, access="o")                        # functions and coroutines alike
    service.add(Route("POST", "/v1/delivery/commit", commit, access="dc", blocking=True))   # blocking: in a thread
    service.pages(single_page_application(APPLICATION))
    running = await start(service, "127.0.0.1", 22682)
    ...
    await running.close()

Each request passes these steps in order: header size; Host; route, 404 or a static file; method,
405; Origin; identity, 401, 429; permission, 403; content type, 415; body, 408, 413; handler; format; compression.
A handler returns its response or raises `HttpProblem`; any other exception is a bug, logged and answered with 500.

`tokens`, `verifier` and `allowed_hosts` are attributes that may be replaced while the service runs.
"""

from __future__ import annotations

import asyncio
import html
import logging
import ssl
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final

from aiohttp import web

from manor.http import limits
from manor.http.api_style import STRICT, ApiStyle
from manor.http.auth import Authenticator
from manor.http.connections import ConnectionLimiter
from manor.http.errors import HttpProblem
from manor.http.formats import Format, encode
from manor.http.message import AuditRecord
from manor.http.pipeline import RequestPipeline, send
from manor.http.routes import Handler, Route, RouteTable
from manor.http.static_files import CONTENT_SECURITY_POLICY, FindPage
from manor.trust.requests import RequestVerifier
from manor.trust.tokens import Tokens

__all__ = ["AuditRecord", "Running", "Service", "start"]

log = logging.getLogger(__name__)

MALFORMED_CHARACTERS_MAX: Final = 100


class Service:
    """An agent's routes, authentication and limits."""

    def __init__(
        self,
        *,
        name: str,
        version: str,
        tokens: Tokens | None = None,
        verifier: RequestVerifier | None = None,
        allowed_hosts: Iterable[str] = (),
        body_bytes_max: int = limits.BODY_BYTES_MAX,
        open_to_loopback: bool = False,
        manners: ApiStyle = STRICT,
        audit: Callable[[AuditRecord], None] | None = None,
        gate: ConnectionLimiter | None = None,
        body_within_s: float = limits.BODY_WITHIN_S,
    ) -> None:
        """
        Args:
            tokens: None disables authentication of users.
            verifier: checks requests signed with the cluster key; only those have the permission `c`.
            allowed_hosts: names of this node; IP literals and localhost are always allowed.
            open_to_loopback: loopback clients may read without a token. Changes always need credentials.
            audit: called after every state-changing request, including refused ones.
        """
        self.doorkeeper = Authenticator(tokens, verifier, open_to_loopback=open_to_loopback)
        self.allowed_hosts = frozenset(host.lower() for host in allowed_hosts)
        self.gate = gate or ConnectionLimiter()
        self.own_headers = {"Server": f"{name}/{version}", "X-Content-Type-Options": "nosniff"}
        self.body_bytes_max = body_bytes_max
        self.body_within_s = body_within_s
        self.manners = manners
        self.routes = RouteTable()
        self.find_page: FindPage | None = None
        self._audit = audit

    @property
    def tokens(self) -> Tokens | None:
        return self.doorkeeper.tokens

    @tokens.setter
    def tokens(self, tokens: Tokens | None) -> None:
        self.doorkeeper.tokens = tokens

    @property
    def verifier(self) -> RequestVerifier | None:
        return self.doorkeeper.verifier

    @verifier.setter
    def verifier(self, verifier: RequestVerifier | None) -> None:
        self.doorkeeper.verifier = verifier

    def add(self, *routes: Route) -> None:
        for route in routes:
            self.routes.add(route)

    def get(self, pattern: str, handler: Handler, *, access: str = "v", blocking: bool = False) -> None:
        self.add(Route("GET", pattern, handler, access, blocking=blocking, changes=False))

    def post(
        self,
        pattern: str,
        handler: Handler,
        *,
        access: str = "v",
        body_bytes_max: int | None = None,
        blocking: bool = False,
        changes: bool = True,
    ) -> None:
        self.add(Route("POST", pattern, handler, access, body_bytes_max, blocking=blocking, changes=changes))

    def pages(self, find: FindPage) -> None:
        """Serve public static files for GET requests that match no route."""
        self.find_page = find

    def application(self) -> web.Application:
        application = web.Application()
        application.router.add_route("*", "/{path:.*}", self._serve)
        return application

    async def _serve(self, request: web.Request) -> web.StreamResponse:
        self.gate.request_begins(request.transport)
        try:
            answer = RequestPipeline(self, request)
            try:
                response = await answer.make()
            except HttpProblem as problem:
                response = self._problem(request, problem)
            except Exception:
                log.exception("http.bug method=%s path=%s", request.method, request.path)
                response = self._problem(request, HttpProblem(500, "internal error; see the server's log"))
            if self._audit is not None and answer.changes:
                self._audit(answer.asked(response.status))
            if answer.body_is_broken:
                response.force_close()
            await send(request, response)
            if answer.body_is_broken:
                request.protocol.force_close()  # or aiohttp would parse the rest of the body as a request
            return response
        finally:
            self.gate.request_ends(request.transport)

    def malformed(self, message: str) -> web.Response:
        """The response to unparsable HTTP, which closes the connection."""
        problem = HttpProblem(400, f"malformed HTTP request: {message}")
        body = encode(self.manners.document(problem), Format.JSON)
        response = web.Response(body=body, status=400, headers=self.own_headers, content_type="application/json")
        response.force_close()
        return response

    def _problem(self, request: web.BaseRequest, problem: HttpProblem) -> web.StreamResponse:
        accept = request.headers.get("Accept", "")
        headers = self.own_headers | {"Cache-Control": "no-store"} | problem.headers
        if not self.manners.says_ok and "text/html" in accept and "application/json" not in accept:
            headers["Content-Security-Policy"] = CONTENT_SECURITY_POLICY
            text = f"<!doctype html>\n<title>{problem.status}</title>\n<p>{html.escape(problem.text)}</p>\n"
            return web.Response(
                text=text, status=problem.status, headers=headers, content_type="text/html", charset="utf-8"
            )
        body = encode(self.manners.document(problem), Format.JSON)
        return web.Response(body=body, status=problem.status, headers=headers, content_type="application/json")


class _Connection(web.RequestHandler):
    """aiohttp's connection handler, with JSON errors and quiet logging for malformed requests."""

    __slots__ = ("_service",)

    def __init__(self, service: Service, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._service = service

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        if status != 400 or request.writer.output_size > 0:
            return super().handle_error(request, status, exc, message)
        first_line = (message or str(exc)).partition("\n")[0].rstrip(":")
        log.debug("http.malformed remote=%s reason=%s", request.remote, first_line)
        return self._service.malformed(first_line[:MALFORMED_CHARACTERS_MAX])


class Running:
    """A listening server."""

    def __init__(self, runner: web.AppRunner, server: asyncio.Server) -> None:
        self._runner = runner
        self._server = server
        self.host, self.port = server.sockets[0].getsockname()[:2]

    async def close(self) -> None:
        """Shut down gracefully: stop accepting, and give running requests a few seconds."""
        self._server.close()
        await self._runner.cleanup()


async def start(service: Service, host: str, port: int, *, tls: ssl.SSLContext | None = None) -> Running:
    """Listen. Port 0 takes a free one, which `Running.port` then names.

    Raises:
        OSError: the address cannot be listened on.
    """
    runner = web.AppRunner(service.application(), access_log=None, shutdown_timeout=limits.CLOSE_WITHIN_S)
    await runner.setup()
    assert runner.server is not None
    loop = asyncio.get_running_loop()
    connect = partial(
        _Connection,
        service,
        runner.server,
        loop=loop,
        access_log=None,
        keepalive_timeout=limits.IDLE_S,
        max_field_size=limits.HEADER_FIELD_BYTES_MAX,
    )
    try:
        server = await loop.create_server(service.gate.factory(connect), host, port, ssl=tls)
    except OSError:
        await runner.cleanup()
        raise
    return Running(runner, server)
