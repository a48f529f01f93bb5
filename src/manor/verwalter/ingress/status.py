"""What a node's ingress serves. The runner writes it to serving.json, and verwalter completes it for its report."""

from __future__ import annotations

import zlib
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

import msgspec

if TYPE_CHECKING:
    from manor.verwalter.ingress.routes import Route

SERVING_FILE: Final = "serving.json"


class IngressFault(msgspec.Struct, frozen=True):
    """Why routes are not served. Each field that is set narrows which; `port` is such as `80/tcp`."""

    text: str
    port: str | None = None
    domain: str | None = None
    roles: list[str] = []
    cannot_bind: bool = False


class IngressStatus(msgspec.Struct, frozen=True, kw_only=True):
    """`routes` is a digest of those that the ingress has applied, or None while it has yet to."""

    routes: int | None = 0
    faults: list[IngressFault] = []
    is_enabled: bool = True  # false if the node lacks the ingress' label
    is_reloaded: bool = False  # nginx was seen to take up its last configuration; older releases do not look


def routes_digest(routes: Iterable[Route]) -> int:
    """Clients and nodes of different releases compare this, so it must not change."""
    keys = sorted((route.service, route.address, route.port, route.target_port, route.loopback) for route in routes)
    return zlib.crc32(b"".join(map(msgspec.json.encode, keys)))
