"""Authorisation, CSRF and DNS rebinding protection, and rate limiting of failed logins.

Any web page that a developer opens can reach an agent on that machine. So `Host` must be a known name or an IP literal
(against DNS rebinding), and on requests that change state `Origin` must match `Host` (against CSRF).
"""

from __future__ import annotations

import ipaddress
from collections import OrderedDict
from collections.abc import Collection, Mapping
from functools import lru_cache
from http.cookies import CookieError, SimpleCookie
from typing import Final
from urllib.parse import urlsplit

from manor.http.errors import HttpProblem
from manor.http.limits import FAILING_ADDRESSES_MAX, FAILURES_MAX, FAILURES_WITHIN_S, LOCKED_OUT_S
from manor.http.trust.tokens import CLUSTER, PERMISSIONS, Identity

COOKIE: Final = "manor"
PARSED_ADDRESSES_MAX: Final = 32  # every request repeats one of a few hosts and client addresses


def check_host(host: str | None, allowed: Collection[str]) -> None:
    """403 unless `Host` is an IP literal, localhost, or one of the allowed names (lower case)."""
    name = host_name(host or "")
    if name is None:
        raise HttpProblem(400, "missing or invalid `Host` header; use this node's name or address")
    if name in ("localhost", *allowed) or _is_address(name):
        return
    raise HttpProblem(403, f"`{name}` is not a name of this node; use its address or add the name to `allowed-hosts`")


def check_origin(origin: str | None, host: str | None, *, cookie: bool) -> None:
    """403 for a cross-origin request, or for cookie authentication without an `Origin`."""
    if origin is None:
        if cookie:
            raise HttpProblem(403, "a request authenticated by cookie needs an `Origin` header")
        return
    try:
        source = urlsplit(origin).netloc.lower()
    except ValueError:
        source = ""
    if not source or source != (host or "").lower():
        raise HttpProblem(403, "cross-origin requests may not change anything")


@lru_cache(PARSED_ADDRESSES_MAX)
def host_name(host: str) -> str | None:
    """The lower-case name in a `Host` value, without the port; None if it is malformed."""
    try:
        parts = urlsplit(f"//{host}")
        parts.port  # noqa: B018  raises ValueError unless it is a number
    except ValueError:
        return None
    plain = parts.username is None and not parts.path and not parts.query and not parts.fragment
    return parts.hostname if plain else None


@lru_cache(PARSED_ADDRESSES_MAX)
def is_loopback(remote: str) -> bool:
    try:
        address = ipaddress.ip_address(remote.partition("%")[0])
    except ValueError:
        return False
    mapped = getattr(address, "ipv4_mapped", None)
    return bool(mapped.is_loopback if mapped is not None else address.is_loopback)


def token_of(headers: Mapping[str, str]) -> tuple[str | None, bool]:
    """The token a request carries, if any, and whether a cookie carried it."""
    scheme, _, token = headers.get("Authorization", "").partition(" ")
    if scheme.lower() == "bearer":
        return token.strip(), False
    try:
        cookies = SimpleCookie(headers.get("Cookie", ""))
    except CookieError:
        return None, False
    cookie = cookies.get(port_cookie_name(headers), cookies.get(COOKIE))
    return (cookie.value, True) if cookie is not None and cookie.value else (None, False)


def port_cookie_name(headers: Mapping[str, str]) -> str:
    """Name a cookie after the port in `Host`: browsers share cookies between ports, such as two SSH tunnels."""
    port = headers.get("Host", "").rpartition(":")[2]
    return f"{COOKIE}-{port}" if port.isascii() and port.isdecimal() else COOKIE


def login_cookie(token: str, *, secure: bool, name: str = COOKIE) -> str:
    """The `Set-Cookie` value that logs the web UI in. An empty token logs out."""
    ending = "" if token else "; Max-Age=0"
    return f"{name}={token}; Path=/; HttpOnly; SameSite=Strict{'; Secure' if secure else ''}{ending}"


def check_permission(identity: Identity | None, access: str) -> None:
    """401 if the caller is not authenticated, 403 if its role lacks the permission."""
    if access == "-":
        return
    if identity is None:
        headers = {"WWW-Authenticate": "Bearer"}
        raise HttpProblem(401, "this needs a token; send `Authorization: Bearer TOKEN`", headers=headers)
    if not any(identity.may(permission) for permission in access):
        least = next(role for role, permissions in PERMISSIONS.items() if not permissions.isdisjoint(access))
        needed = "the cluster key, which only nodes have" if least == "node" else f"a token with `--role {least}`"
        raise HttpProblem(403, f"`{identity.name}` has the role {identity.role}; this needs {needed}")


def check_scope(identity: Identity | None, role: str = CLUSTER) -> None:
    """403 if the token's limit leaves out this project or, by default, what all projects share."""
    if identity is None or identity.covers(role):
        return
    limit = f"`{identity.name}` is limited to {', '.join(identity.projects) or 'no project'}"
    if role == CLUSTER:
        raise HttpProblem(403, f"{limit}; this needs a token for the whole cluster, created without `--project`")
    raise HttpProblem(403, f"{limit}; this needs a token with `--project {role}`")


class FailureLimit:
    """Locks a caller out for a minute after ten failed authentications within a minute. `address` identifies it."""

    def __init__(self) -> None:
        self._failures: OrderedDict[str, list[float]] = OrderedDict()  # address -> moments, oldest address first
        self._locked_until: dict[str, float] = {}

    def check(self, address: str, now: float) -> None:
        """429 while the address is locked out."""
        until = self._locked_until.get(address, 0.0)
        if now < until:
            headers = {"Retry-After": str(int(until - now) + 1)}
            raise HttpProblem(
                429, "too many wrong credentials for this name from this address; wait a minute", headers=headers
            )

    def has_failed(self, address: str, now: float) -> bool:
        return any(at > now - FAILURES_WITHIN_S for at in self._failures.get(address, ()))

    def failed(self, address: str, now: float) -> None:
        """Record a failed authentication."""
        moments = [at for at in self._failures.pop(address, []) if at > now - FAILURES_WITHIN_S]
        moments.append(now)
        if len(moments) >= FAILURES_MAX:
            self._locked_until = {a: at for a, at in self._locked_until.items() if at > now}
            if len(self._locked_until) < FAILING_ADDRESSES_MAX:
                self._locked_until[address] = now + LOCKED_OUT_S
            return
        self._failures[address] = moments
        while len(self._failures) > FAILING_ADDRESSES_MAX:
            self._failures.popitem(last=False)


@lru_cache(PARSED_ADDRESSES_MAX)
def _is_address(name: str) -> bool:
    try:
        ipaddress.ip_address(name.partition("%")[0])
    except ValueError:
        return False
    return True
