"""Restrict the `/v1/logs` routes for tokens with `limit-reads`.

The node that authenticates a request decides, before any forwarding. It refuses another role's logs, and passes the
token's patterns to the handlers that list the logs of all roles.
"""

from __future__ import annotations

from typing import Any

from manor.http.errors import HttpProblem
from manor.http.message import Request
from manor.http.read_limits import may_read, with_read_limits
from manor.http.routes import Handler
from manor.verwalter.api.forwarding import call


def within_token_limits(handler: Handler) -> Handler:
    async def handle(request: Request) -> Any:
        token = request.identity
        if token is not None and token.limit_reads:
            request = with_read_limits(request)
            role = request.parameters.get("role") or request.query.get("role")
            if role and not may_read(request, role):
                allowed = ", ".join(token.roles_allowed)
                raise HttpProblem(403, f"`{token.name}` may not read the logs of `{role}`; it is limited to {allowed}")
        return await call(handler, request)

    return handle
