"""Request a service's assets from it, as a visitor without a login would. Functions block."""

from __future__ import annotations

import contextlib
import socket
import time
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple
from urllib.parse import quote

from manor.model.ingress.assets import FILE_BYTES_MAX, UnservedAsset
from manor.model.ingress.route_options import RouteOptions
from manor.model.ingress.routes import Route
from manor.verwalter.ingress.probes import root_page
from manor.verwalter.ingress.schemes import upstream_context

# A server may hide some files, such as a manifest.
_FILES_TRIED: Final = 3
_SILENCE_S: Final = 10.0
_TRANSFER_S: Final = 60.0
# This address of RFC 5737 keeps a server from taking the request for one from its own network.
_VISITOR: Final = "203.0.113.1"


class AssetResponse(NamedTuple):
    """`status` is 0 without a whole response, and None if no route leads to the path."""

    status: int | None
    content: bytes | None = None

    @property
    def is_temporary(self) -> bool:
        return self.status in (0, 429, 502, 503, 504)


def request_asset(address: str, service: str, routes: Sequence[Route], path: str) -> AssetResponse:
    """Return the response with the file, or else one without. `routes` are the role's; `path` is a service's own."""
    response = AssetResponse(None)
    for route in _find_routes(service, routes, f"/{path}"):
        response = _get(address, route, path, is_tls=route.scheme == "https")
        if route.scheme is None and response.status in (0, 400):
            over_tls = _get(address, route, path, is_tls=True)
            response = over_tls if over_tls.status else response
        if response.content is not None:
            break
    return response


def find_unserved(address: str, service: str, routes: Sequence[Route], paths: Iterable[str]) -> UnservedAsset | None:
    """Return an asset unless the service sends one of those that are tried."""
    unserved = []
    for path in sorted(paths, key=lambda path: (not path.endswith((".js", ".css")), path))[:_FILES_TRIED]:
        response = request_asset(address, service, routes, path)
        if response.content is not None:
            return None
        unserved.append(UnservedAsset(service.partition("/")[2], quote(f"/{path}"), response.status))
    return min(unserved, key=lambda asset: asset.is_certain, default=None)


def _find_routes(service: str, routes: Sequence[Route], path: str) -> Iterator[Route]:
    """Yield a route for each port on which visitors reach a path of the service.

    If any of them is open, the protected ones are left out: the open one would serve what only they have.
    """
    http_routes = [route for route in routes if route.is_http]
    found: dict[int, Route] = {}
    for route in sorted(http_routes, key=lambda route: route.is_protected):
        options = route.options or RouteOptions()
        if route.service != service or route.target in found or options.redirect:
            continue
        if route.is_protected and not all(other.is_protected for other in found.values()):
            return
        public_path = options.path.rstrip("/") + path if options.strip_path else path
        rivals = (other.options or RouteOptions() for other in http_routes if other.domain == route.domain)
        taking = (rival for rival in rivals if rival.takes(public_path))
        if max(taking, key=lambda rival: rival.specificity, default=None) == options:
            found[route.target] = route
            yield route


def _get(address: str, route: Route, path: str, *, is_tls: bool) -> AssetResponse:
    import http.client  # a node without assets does not need its memory

    page = root_page(route)
    headers = {"Host": page.host, "X-Forwarded-Host": page.host, "X-Forwarded-Proto": page.scheme}
    headers |= {"X-Forwarded-For": _VISITOR, "X-Real-IP": _VISITOR, "User-Agent": "manor-probe", "Accept": "*/*"}
    deadline = time.monotonic() + _TRANSFER_S
    with contextlib.suppress(OSError, ValueError, http.client.HTTPException), contextlib.ExitStack() as opened:
        connection = opened.enter_context(contextlib.closing(http.client.HTTPConnection(page.host)))
        connection.sock = socket.create_connection((address, route.target), _SILENCE_S)
        if is_tls:
            connection.sock = upstream_context().wrap_socket(connection.sock, server_hostname=page.host)
        connection.request("GET", quote(f"/{path}"), headers=headers | {"Connection": "close"})
        response = opened.enter_context(connection.getresponse())
        is_page = response.headers.get_content_type() == "text/html"
        if response.status != 200 or is_page or response.headers.get("Content-Encoding", "identity") != "identity":
            return AssetResponse(response.status)
        content = bytearray()
        while part := response.read1(2**20):
            content += part
            if len(content) > FILE_BYTES_MAX or time.monotonic() > deadline:
                return AssetResponse(response.status)
        if not response.length:
            return AssetResponse(response.status, bytes(content))
    return AssetResponse(0)
