"""`/v1/builds`: relay a deployer's messages to a confined build, and take its images into this node's store."""

from __future__ import annotations

import asyncio
import os
import secrets
import shutil
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import msgspec

from manor.config.errors import ManorError
from manor.http.errors import HttpProblem
from manor.http.message import Request, Response
from manor.http.routes import Route
from manor.image_delivery import build_protocol as protocol
from manor.image_delivery.batches import BatchQueue
from manor.image_delivery.manifest import parse
from manor.image_delivery.times import format_times
from manor.image_delivery.upload import BegunDelivery, wanted_ranges
from manor.model.path_names import ROLE
from manor.verwalter.api.forwarding import Forwarding
from manor.verwalter.api.relay_session import RelaySession
from manor.verwalter.api.scopes import project_in_path
from manor.verwalter.images.store import ImageStore, in_delivery_thread

PATH: Final = "/v1/builds/{project}"
SESSIONS_MAX: Final = 16


class _Session(RelaySession):
    """A connection to manor-build@.service."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        super().__init__(reader, writer, "build")
        self.imports: dict[str, asyncio.Task[str]] = {}

    async def export(self, message: protocol.Export) -> bytes:
        reply = msgspec.msgpack.decode(await self.exchange(msgspec.msgpack.encode(message)), type=protocol.Reply)
        if reply.error:
            raise HttpProblem(422, reply.error)
        return reply.content


class BuildApi:
    def __init__(self, store: ImageStore, require_sandbox_allowed: Callable[[str, Request], None]) -> None:
        self._store, self._require_sandbox_allowed = store, require_sandbox_allowed
        self._sessions: dict[tuple[str, str], _Session] = {}

    def routes(self, forwarding: Forwarding) -> tuple[Route, ...]:
        """Return the build routes.

        Messages hold source files and credentials, so only the start of a build is in the audit log.
        """
        anywhere, limit = forwarding.anywhere, protocol.MESSAGE_BYTES_MAX
        route = partial(Route, access="dc", scope=project_in_path)
        message = partial(route, "POST", body_bytes_max=limit, json_body=False, audited=False)
        return (
            route("GET", PATH, anywhere(self._describe)),
            route("POST", PATH, anywhere(self._open)),
            message(f"{PATH}/{{id}}", anywhere(self._relay)),
            route("POST", f"{PATH}/{{id}}/close", anywhere(self._close), audited=False),
            message(f"{PATH}/{{id}}/import", anywhere(self._import)),
        )

    def _describe(self, request: Request) -> Any:
        cache = protocol.CACHES / f"{_project(request)}.img"
        last_used = cache.stat().st_mtime if os.path.exists(cache) else 0.0
        host = protocol.BuildHost(
            version=protocol.VERSION,
            enabled=os.path.exists(protocol.ENABLED_FILE),
            machine=os.uname().machine,
            has_tools=bool(shutil.which("buildah")),
            last_used=last_used,
        )
        return msgspec.to_builtins(host)

    async def _open(self, request: Request) -> Any:
        project, id = _project(request), secrets.token_hex(16)
        self._sessions = {key: session for key, session in self._sessions.items() if not session.writer.is_closing()}
        if len(self._sessions) >= SESSIONS_MAX:
            raise HttpProblem(429, f"this node has {SESSIONS_MAX} builds already; try again later")
        try:
            session = self._sessions[project, id] = _Session(*await asyncio.open_unix_connection(protocol.SOCKET))
        except OSError as error:
            raise HttpProblem(500, f"{protocol.SOCKET}: {error.strerror}; start manor-build.socket") from error
        session.renew()
        session.writer.write(protocol.frame(project.encode()))
        return {"id": id}

    def _session(self, request: Request) -> _Session:
        if (session := self._sessions.get((_project(request), request.parameters["id"]))) is None:
            raise HttpProblem(410, "the build has ended; deploy again")
        session.renew()
        return session

    async def _relay(self, request: Request) -> Response:
        """Pass a message to the build and return its reply. An empty message only renews the lease."""
        session = self._session(request)
        reply = await asyncio.shield(session.exchange(request.body)) if request.body else b""
        return Response(body=reply, content_type="application/octet-stream")

    def _close(self, request: Request) -> Any:
        self._session(request).writer.transport.abort()
        return {"ok": True}

    async def _import(self, request: Request) -> Any:
        """Start or follow the import of an image. The body has its name and file times. Its id marks the end."""
        session, sandbox = self._session(request), _project(request)
        self._require_sandbox_allowed(sandbox, request)
        try:
            name, times = msgspec.msgpack.decode(request.body, type=tuple[str, dict[bytes, int]])
            if name not in session.imports:
                session.imports[name] = asyncio.create_task(self._copy_image(session, sandbox, name, times))
            done, _ = await asyncio.wait([session.imports[name]], timeout=10)
            return {"id": session.imports[name].result() if done else None}
        except HttpProblem:
            raise
        except (ManorError, OSError, msgspec.MsgspecError) as error:
            raise HttpProblem(422, str(error)) from error

    async def _copy_image(self, session: _Session, sandbox: str, name: str, times: dict[bytes, int]) -> str:
        """Copy an image from the build into this node's store, and return its id.

        The build is trusted no more than a client: the receiver verifies all of it.
        """
        receiver, text = self._store.receiver, await session.export(protocol.Export(name))
        manifest = await in_delivery_thread(parse, text)
        begun = msgspec.convert(await self._store.begin(sandbox, name, text), BegunDelivery)
        if begun.state != "have":
            image, batches = (sandbox, name, manifest.id), BatchQueue(wanted_ranges(manifest, begun))
            while batch := batches.take():
                await in_delivery_thread(receiver.write, *image, await session.export(protocol.Export(name, batch)))
                batches.record(batch, 0.0)
            listed = format_times(times.get(entry.path, 0) for entry in manifest.entries)
            await in_delivery_thread(receiver.set_times, *image, listed)
            await in_delivery_thread(receiver.commit, *image)
            self._store.report_change()
        return manifest.id


def _project(request: Request) -> str:
    if not ROLE.fullmatch(project := request.parameters["project"]):
        raise HttpProblem(400, "not a valid project name")
    return project
