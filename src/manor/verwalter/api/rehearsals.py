"""`/v1/rehearsals`: pass a deployer's order to manor-rehearsal@.service, and relay its status.

The service learns the project from verwalter, which has checked the token, and never from the order.
"""

from __future__ import annotations

import asyncio
import secrets
from functools import partial
from typing import Final

from manor.http.errors import HttpProblem
from manor.http.message import Request, Response
from manor.http.routes import Route
from manor.image_delivery.build_protocol import frame
from manor.model.responses import Ok
from manor.verwalter.api.forwarding import Forwarding
from manor.verwalter.api.relay_session import RelaySession
from manor.verwalter.api.scopes import project_in_path

PATH: Final = "/v1/rehearsals/{project}"
SOCKET: Final = "/run/manor-rehearsal.sock"
SESSIONS_MAX: Final = 8
ORDER_BYTES_MAX: Final = 1 << 20


class RehearsalApi:
    def __init__(self) -> None:
        self._sessions: dict[tuple[str, str], RelaySession] = {}

    def routes(self, forwarding: Forwarding) -> tuple[Route, ...]:
        post = partial(Route, "POST", access="dc", scope=project_in_path)
        return (
            post(PATH, forwarding.anywhere(self._open), body_bytes_max=ORDER_BYTES_MAX),
            post(f"{PATH}/{{id}}", forwarding.anywhere(self._poll), audited=False),
            post(f"{PATH}/{{id}}/close", forwarding.anywhere(self._close), audited=False),
        )

    async def _open(self, request: Request) -> dict[str, str]:
        project, id = request.parameters["project"], secrets.token_hex(16)
        self._sessions = {key: session for key, session in self._sessions.items() if not session.writer.is_closing()}
        if len(self._sessions) >= SESSIONS_MAX:
            raise HttpProblem(429, f"this node has {SESSIONS_MAX} rehearsals already; try again later")
        try:
            reader, writer = await asyncio.open_unix_connection(SOCKET)
        except OSError as error:
            raise HttpProblem(500, f"{SOCKET}: {error.strerror}; start manor-rehearsal.socket") from error
        session = self._sessions[project, id] = RelaySession(reader, writer, "rehearsal")
        session.renew()
        writer.write(frame(project.encode()) + frame(request.body))
        return {"id": id}

    async def _poll(self, request: Request) -> Response:
        status = await asyncio.shield(self._session(request).exchange(b""))
        return Response(body=status, content_type="application/json")

    def _close(self, request: Request) -> Ok:
        self._session(request).writer.transport.abort()
        return Ok()

    def _session(self, request: Request) -> RelaySession:
        session = self._sessions.get((request.parameters["project"], request.parameters["id"]))
        if session is None:
            raise HttpProblem(410, "the rehearsal has ended; deploy again")
        session.renew()
        return session
