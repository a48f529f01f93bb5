"""The `scope` checks of routes: find the project that a request changes, and refuse a token limited to others."""

from __future__ import annotations

from manor.http.access import check_scope
from manor.http.message import Request
from manor.http.trust.tokens import CLUSTER
from manor.model.schedule import found_at


def require_role_allowed(role: object, request: Request) -> None:
    """Refuse a token that does not cover `role`.

    A request that names no role may mean anything to a custom scheduler, so it needs the whole cluster.
    """
    check_scope(request.identity, role if isinstance(role, str) else CLUSTER)


def role_in_path(request: Request) -> None:
    require_role_allowed(request.parameters["role"], request)


def project_in_path(request: Request) -> None:
    require_role_allowed(request.parameters["project"], request)


def role_in_body(request: Request) -> None:
    if is_limited(request):
        require_role_allowed(found_at(request.json(), "role"), request)


def roles_in_body(request: Request) -> None:
    """Refuse a token that does not cover all `roles` in the body.

    Without a list, the handler selects the token's own roles.
    """
    roles = found_at(request.json(), "roles") if is_limited(request) and request.body else None
    for role in roles if isinstance(roles, list) else ():
        require_role_allowed(role, request)


def is_limited(request: Request) -> bool:
    return request.identity is not None and request.identity.is_limited
