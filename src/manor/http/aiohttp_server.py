"""Serve a `Service` with aiohttp, optionally over TLS."""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from typing import Any

from aiohttp import web
from aiohttp.abc import AbstractStreamWriter

from manor.http import limits
from manor.http.pipeline import BrokenBody, Pipeline, Reply, ServiceConfig, malformed_reply
from manor.http.pipelining import STOP_ON_FAILURE

log = logging.getLogger(__name__)


async def listen(
    service: ServiceConfig, host: str, port: int, tls: ssl.SSLContext | None
) -> tuple[web.AppRunner, asyncio.Server]:
    runner = web.AppRunner(application(service), access_log=None, shutdown_timeout=limits.CLOSE_WITHIN_S)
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
        server = await loop.create_server(
            service.gate.factory(connect), host, port, ssl=tls, backlog=service.gate.connections_max
        )
    except OSError:
        await runner.cleanup()
        raise
    return runner, server


def application(service: ServiceConfig) -> web.Application:
    async def serve(request: web.Request) -> web.StreamResponse:
        service.gate.request_begins(request.transport)
        try:
            pipeline = RequestPipeline(service, request)
            response = _response(await pipeline.run())
            if pipeline.body_is_broken or (response.status >= 400 and STOP_ON_FAILURE in request.headers):
                response.force_close()
            await send(request, response)
            if pipeline.body_is_broken:
                request.protocol.force_close()  # or aiohttp would parse the rest of the body as a request
            return response
        finally:
            service.gate.request_ends(request.transport)

    made = web.Application()
    made.router.add_route("*", "/{path:.*}", serve)
    return made


class RequestPipeline(Pipeline):
    """The pipeline of an aiohttp request."""

    def __init__(self, service: ServiceConfig, request: web.Request) -> None:
        super().__init__(service, request, partial(_body_pieces, request))

    async def make(self) -> web.StreamResponse:
        """Return the handler's response. Raises HttpProblem."""
        return _response(await self._dispatch())


async def _body_pieces(request: web.Request) -> AsyncIterator[bytes]:
    try:
        async for piece in request.content.iter_any():
            yield piece
    except (web.RequestPayloadError, OSError) as error:  # the latter if the connection is lost
        raise BrokenBody from error


def _response(reply: Reply) -> web.StreamResponse:
    if isinstance(reply.body, Path):
        return SentFile(reply.body, status=reply.status, headers=reply.headers)
    response = web.Response(body=reply.body, status=reply.status, headers=reply.headers)
    if reply.is_compressible:
        response.enable_compression()
    return response


def malformed(service: ServiceConfig, reason: str) -> web.Response:
    status, headers, body = malformed_reply(service, reason)
    response = web.Response(body=body, status=status, headers=headers)
    response.force_close()
    return response


class SentFile(web.FileResponse):
    """A file response that tolerates being prepared twice, as aiohttp does after `send`."""

    async def prepare(self, request: web.BaseRequest) -> AbstractStreamWriter | None:
        return None if self.prepared else await super().prepare(request)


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


class _Connection(web.RequestHandler):
    """aiohttp's connection handler, with JSON errors and quiet logging for malformed requests."""

    __slots__ = ("_service",)

    def __init__(self, service: ServiceConfig, *arguments: Any, **options: Any) -> None:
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
        return malformed(self._service, first_line)
