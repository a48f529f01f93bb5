"""Request a few of a service's assets from it, to see whether its setting has the right URL path."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Final
from urllib.parse import quote

from msgspec.structs import replace

from manor.model.ingress.assets import UnservedAsset
from manor.model.ingress.route_options import RouteOptions
from manor.model.ingress.routes import Route
from manor.verwalter.ingress.probes import root_page, send_probe

_FILES_TRIED: Final = 3  # a server may hide some, such as a manifest
_STATUS: Final = re.compile(rb"HTTP/\S+ (\d{3})")
_IS_HTML: Final = re.compile(rb"^content-type:[ \t]*text/html", re.IGNORECASE | re.MULTILINE)


def find_unserved(virtual_ip: str, routes: Sequence[Route], paths: Iterable[str]) -> UnservedAsset | None:
    """Return an asset unless the service sends one of those that are tried. Blocks.

    `routes` are the service's, and `paths` are as it gets them.
    """
    forwarded = [route for route in routes if route.is_http and not (route.options and route.options.redirect)]
    tried = sorted(paths, key=lambda path: (not path.endswith((".js", ".css")), path))[:_FILES_TRIED]
    unserved = []
    for path in (quote(f"/{path}") for path in tried if forwarded):
        status = None
        for route in forwarded:
            if (public_path := _public_path(route, path)) is not None:
                response = send_probe(virtual_ip, route, replace(root_page(route), path=public_path))
                if (status := _missing_status(response or b"")) is None:
                    return None
                break
        unserved.append(UnservedAsset(routes[0].service.partition("/")[2], path, status))
    return min(unserved, key=lambda asset: asset.is_certain, default=None)


def _public_path(route: Route, path: str) -> str | None:
    """Return what a visitor requests, for the route to pass on a path. None if the route never does."""
    options = route.options or RouteOptions()
    prefix = options.path.rstrip("/")
    if options.strip_path:
        return prefix + path
    return path if path.startswith(prefix) else None


def _missing_status(response: bytes) -> int | None:
    """Return the status of a response that is not the file. A single-page server sends its index instead."""
    head = response.partition(b"\r\n\r\n")[0]
    status = int(match[1]) if (match := _STATUS.match(head)) else 0
    return None if status == 200 and not _IS_HTML.search(head) else status
