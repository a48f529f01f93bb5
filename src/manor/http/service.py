"""The HTTP service of both agents.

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
import ssl
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING

from manor.http import limits
from manor.http.api_style import STRICT, ApiStyle
from manor.http.auth import Authenticator
from manor.http.connections import ConnectionLimiter
from manor.http.message import AuditRecord
from manor.http.routes import Handler, Route, RouteTable
from manor.http.static_files import FindPage
from manor.http.trust.requests import RequestVerifier
from manor.http.trust.tokens import Tokens

if TYPE_CHECKING:
    from aiohttp import web

__all__ = ["AuditRecord", "Running", "Service", "start"]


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
        self.audit = audit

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
        from manor.http import aiohttp_server

        return aiohttp_server.application(self)

    def malformed(self, message: str) -> web.Response:
        """The response to unparsable HTTP, which closes the connection."""
        from manor.http import aiohttp_server

        return aiohttp_server.malformed(self, message)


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
    """Listen with aiohttp. Port 0 takes a free one, which `Running.port` then names.

    Raises:
        OSError: the address cannot be listened on.
    """
    from manor.http import aiohttp_server  # deferred: cantal runs without aiohttp

    return Running(*await aiohttp_server.listen(service, host, port, tls))
