"""The password and allow list of a path while two releases can answer it. No I/O.

A request may reach either release, so it has to pass what both ask. Of two passwords, that of the later release counts.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Sequence
from typing import Any, Final

from msgspec.structs import replace

from manor.model.ingress.route_options import ENTRIES_MAX, RouteOptions
from manor.model.ingress.routes import Route

_NOBODY: Final = ("0.0.0.0/32",)  # a list cannot be empty


def protect_for_both(route: Route, earlier: Sequence[Route], later: Sequence[Route]) -> Route:
    """Return one of two releases' routes, with the protection that each of them gives its path."""
    own = route.options or RouteOptions()
    if route.domain is None or own.redirect is not None:
        return route
    old, new = _options_at(route, earlier), _options_at(route, later)
    with_password = new if new.basic_auth else old
    changes: dict[str, Any] = {"basic_auth": with_password.basic_auth, "allow": _common_addresses(old.allow, new.allow)}
    if with_password.basic_auth:
        changes["forward_credentials"] = with_password.forward_credentials
    options = replace(own, **changes)
    return route if options == own else replace(route, options=options)


def _options_at(route: Route, routes: Iterable[Route]) -> RouteOptions:
    """Return the options of the most specific of these routes that takes a route's own path."""
    own = route.options or RouteOptions()
    others = [other.options or RouteOptions() for other in routes if other.domain == route.domain]
    same = [other for other in others if other.shown_path == own.shown_path]
    covering = same or [other for other in others if other.match != "exact" and other.takes(own.path)]
    return max(covering, key=lambda one: (len(one.path), one.is_protected), default=RouteOptions())


def _common_addresses(first: tuple[str, ...] | None, second: tuple[str, ...] | None) -> tuple[str, ...] | None:
    """Return the ranges that are in two allow lists. None allows all."""
    if first is None or second is None or first == second:
        return first or second
    ranges = [[ipaddress.ip_network(text, strict=False) for text in texts] for texts in (first, second)]
    # Of two ranges that overlap, one contains the other.
    overlaps = (max(a, b, key=lambda one: one.prefixlen) for a in ranges[0] for b in ranges[1] if a.overlaps(b))
    return tuple(dict.fromkeys(map(str, overlaps)))[:ENTRIES_MAX] or _NOBODY
