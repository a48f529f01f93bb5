"""Restrict the `/v1/logs` routes for tokens with `limit-reads`.

The node that authenticates a request decides, before any forwarding. It refuses another role's logs, and passes the
token's patterns to the handlers that list the logs of all roles.
"""

from __future__ import annotations

from dataclasses import replace
from fnmatch import fnmatchcase
from typing import Any, Final

from manor.http.errors import HttpProblem
from manor.http.message import Request
from manor.http.routes import Handler
from manor.verwalter.api.forwarding import call

PATTERNS: Final = "only_roles"  # a query parameter; it can only narrow a response


def within_token_limits(handler: Handler) -> Handler:
    async def handle(request: Request) -> Any:
        token = request.identity
        if token is not None and token.limit_reads:
            request = replace(request, query={**request.query, PATTERNS: " ".join(token.roles_allowed)})
            role = request.parameters.get("role") or request.query.get("role")
            if role and not may_read(request, role):
                allowed = ", ".join(token.roles_allowed)
                raise HttpProblem(403, f"`{token.name}` may not read the logs of `{role}`; it is limited to {allowed}")
        return await call(handler, request)

    return handle


def may_read(request: Request, role: str) -> bool:
    return any(fnmatchcase(role, pattern) for pattern in request.query.get(PATTERNS, "*").split())
