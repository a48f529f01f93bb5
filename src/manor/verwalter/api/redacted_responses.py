"""Apply `redaction.py` to the responses of a route.

The node that authenticates a token does this, also to what another node has responded.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import msgspec

from manor.http.formats import Format, encode
from manor.http.message import Request, Response
from manor.http.routes import Handler
from manor.http.trust.requests import SCHEME
from manor.model.schedule_parts import Schedule
from manor.verwalter.api.forwarding import call
from manor.verwalter.redaction import Redaction, sees_everything


def redacting(schedule: Callable[[], Schedule], handler: Handler, key: str = "") -> Handler:
    """Wrap a handler that responds with JSON. `key` is that of `Redaction.apply`."""

    async def handle(request: Request) -> Any:
        is_from_node = request.headers.get("Authorization", "").startswith(f"{SCHEME} ")  # and so verified
        if request.identity is None or is_from_node or sees_everything(request.identity):
            return await call(handler, request)
        # Without its headers, the request gets a whole and uncompressed response.
        result = await call(handler, replace(request, format=Format.JSON, headers={}))
        response = result if isinstance(result, Response) else Response(data=result)
        if response.status != 200:
            return response
        return await asyncio.to_thread(
            _redact, response, Redaction(request.identity, schedule().document), key, request.format
        )

    return handle


def _redact(response: Response, redaction: Redaction, key: str, format_: Format) -> Response:
    text = msgspec.json.encode(response.data) if response.body is None else response.body
    shown = redaction.apply(text, key)
    if format_ is not Format.JSON:
        return Response(body=encode(msgspec.json.decode(shown), format_), content_type=format_.content_type)
    headers = response.headers if shown is text else {}  # another text needs another ETag
    return Response(body=shown, content_type=format_.content_type, headers=headers)
