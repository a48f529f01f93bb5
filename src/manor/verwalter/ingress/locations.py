"""Generate the `location` blocks of a domain from its routes. No I/O.

Users' text has passed `RouteOptions.__problems__`, and is quoted here. nginx matches the decoded and normalised path,
but forwards the path as it was sent. Where that could lead past a protected route, the two must agree.
"""

from __future__ import annotations

import hashlib
import ipaddress
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from manor.model.ingress.route_options import RouteOptions
from manor.model.ingress.routes import Route
from manor.unavailable_page import UNAVAILABLE_PAGE
from manor.verwalter.ingress.plan import IngressPlan
from manor.verwalter.ingress.upstreams import RETRY_WITHIN_S, Upstreams

FILE_PREFIX: Final = "location-"

_DOT_SEGMENT: Final = r"^[^?]*(?:[/\x5c]|%2f|%5c)(?:\.|%2e){1,2}(?:[/\x5c;?#]|%2f|%5c|%3b|$)"
_SEPARATOR: Final = r"(?:[/\x5c]|;[^/\x5c]*+)++"  # what some server takes for one `/`
_SEGMENT_END: Final = r"(?:[/\x5c;\x00-\x20\x85\xa0]|$)"
# nginx adds text/html. Event streams and gRPC are left out, and so are formats that are compressed already.
_GZIP: Final = (
    "gzip on; gzip_vary on; gzip_proxied any; gzip_min_length 1024; gzip_comp_level 4; gzip_types "
    "text/plain text/css text/csv text/javascript text/markdown text/xml image/svg+xml font/otf font/ttf "
    "application/javascript application/x-javascript application/wasm application/json application/ld+json "
    "application/manifest+json application/problem+json application/vnd.api+json application/xml "
    "application/atom+xml application/rss+xml application/xhtml+xml;"
)
_SHOW_PAGE: Final = (
    "types { } default_type text/html; charset utf-8; "
    "add_header Retry-After 60 always; add_header Cache-Control no-store always;"
)


def http_variables() -> Iterator[str]:
    """Yield what the locations need in the `http` block."""
    yield 'geo $dollar { default "$"; }'  # nginx has no escape for it
    yield r'map "$host $http_host" $names_two_hosts { "~*^(\S+) (\1\.?(:[0-9]*)?)?$" 0; default 1; }'


def location_files(plan: IngressPlan) -> dict[str, str]:
    """Return the password files and maintenance pages that the locations refer to, by name."""
    users = (route.options.basic_auth for route in plan.routes if route.options)
    pages = (maintenance.page or UNAVAILABLE_PAGE for maintenance in plan.maintenance.values())
    return {_file_name(text): text for text in (*map(_htpasswd, filter(None, users)), *pages)}


def domain_locations(plan: IngressPlan, routes: Sequence[Route], upstreams: Upstreams) -> str:
    """Return the body of the `server` blocks for the routes of one domain, or for the route of a published port 80."""
    blocks, is_guarded = [], len(routes) > 1 and any(route.is_protected for route in routes)
    if any(route.is_protected and route.role == routes[0].role for route in plan.routes):
        blocks.append("if ($names_two_hosts) { return 400; }")  # the request line chooses the server, not `Host`
    if is_guarded:
        blocks.append(f"if ($request_uri ~* {_quoted(_DOT_SEGMENT)}) {{ return 400; }}")
    for index, route in enumerate(sorted(routes, key=_specificity, reverse=True)):
        options = route.options or RouteOptions()
        destination, log = _destination(route, options, upstreams), upstreams.log(route.service)
        maintenance = plan.maintenance.get(route.role)
        if maintenance and maintenance.covers(route.service.partition("/")[2]) and options.redirect is None:
            page = _file_name(maintenance.page or UNAVAILABLE_PAGE)
            blocks.append(f"location = /.manor-maintenance/{index} {{ internal; {log} {_SHOW_PAGE} alias {page}; }}")
            # Unlike `return`, `try_files` runs after the access checks.
            destination = f"{log} error_page 503 /.manor-maintenance/{index}; root none; try_files /none =503;"
        directives = [
            *_path_checks(options, is_guarded=is_guarded),
            *_access(options),
            *_limits(options, is_tls=route.scheme == "https"),
            *_response_headers(options),
            *([_GZIP] if options.compress else ()),
            f"error_page 502 = @refused{index}; error_page 504 = @silent{index};",
            destination,
        ]
        blocks.append(f"location {_selector(options)} {{ {' '.join(directives)} }}")
        blocks.append(_unavailable(f"@refused{index}", 502, log))
        blocks.append(_unavailable(f"@silent{index}", 504, log))
    if all(route.options and route.options.shown_path for route in routes):
        blocks.append(f"location / {{ {upstreams.log(routes[0].service)} return 404; }}")
    return "\n".join(blocks)


def _unavailable(name: str, status: int, log: str) -> str:
    """Return the location that handles nginx's own errors: 503 if no instance accepted the connection."""
    page = f'types {{ }} default_type text/html; add_header Retry-After 5 always; return 503 "{UNAVAILABLE_PAGE}";'
    return f'location {name} {{ {log} if ($upstream_connect_time ~ "[0-9]$") {{ return {status}; }} {page} }}'


def _specificity(route: Route) -> tuple[int, bool, bool, bool]:
    options = route.options or RouteOptions()
    path = options.path.rstrip("/") if options.match == "segments" else options.path
    return len(path), options.match == "exact", options.is_protected, options.match == "segments"


def _selector(options: RouteOptions) -> str:
    """Return the match of a route's `location`.

    A protected path also takes the spellings that applications may read as the same.
    """
    if not options.shown_path:
        return "/"
    if not options.is_protected:
        return f"~ {_quoted(_path_pattern(options, '$'))}"
    path = options.path if options.match == "prefix" else options.path.rstrip("/")
    end = {"segments": _SEGMENT_END, "prefix": "", "exact": f"(?:{_SEPARATOR})?$"}[options.match]
    return f"~* {_quoted('^' + re.escape(path).replace('/', _SEPARATOR) + end)}"


def _path_pattern(options: RouteOptions, end: str) -> str:
    if options.match == "segments":
        return f"^{re.escape(options.path.rstrip('/'))}(?:/|{end})"
    return f"^{re.escape(options.path)}" + (f"(?:{end})" if options.match == "exact" else "")


def _path_checks(options: RouteOptions, *, is_guarded: bool) -> Iterator[str]:
    if is_guarded and options.shown_path and not options.is_protected:
        yield f"if ($request_uri !~ {_quoted(_path_pattern(options, '[?]|$'))}) {{ return 400; }}"
    if options.strip_path:
        pattern = f"^{re.escape(options.path.rstrip('/'))}(?:/|(?=[?])|$)(?<stripped_uri>.*)"
        yield f"if ($request_uri !~ {_quoted(pattern)}) {{ return 404; }}"


def _access(options: RouteOptions) -> Iterator[str]:
    if options.allow is not None:
        yield from (f"allow {ipaddress.ip_network(text, strict=False)};" for text in options.allow)
        yield "deny all;"
    if options.basic_auth is not None:
        yield f"auth_basic Restricted; auth_basic_user_file {_file_name(_htpasswd(options.basic_auth))};"


def _htpasswd(users: Mapping[str, str]) -> str:
    return "".join(f"{user}:{hashed}\n" for user, hashed in sorted(users.items()))


def _file_name(text: str) -> str:
    """Name a file by its content, so that a new password or page changes the configuration."""
    return FILE_PREFIX + hashlib.sha256(text.encode()).hexdigest()


def _limits(options: RouteOptions, *, is_tls: bool) -> Iterator[str]:
    if is_tls:
        # The handshake may take as long as a response. `tls_hops.py` limits the time to connect.
        timeout = "24h" if options.timeout is None else f"{round(options.timeout * 1000)}ms"
        yield f"proxy_connect_timeout {timeout}; grpc_connect_timeout {timeout};"
    if options.max_body_size is not None:
        yield f"client_max_body_size {options.max_body_size};"
    if options.timeout is not None:
        for name in ("proxy_read", "proxy_send", "grpc_read", "grpc_send"):
            yield f"{name}_timeout {round(options.timeout * 1000)}ms;"
        for module in ("proxy", "grpc"):  # or a request that timed out would be sent again
            yield f"{module}_next_upstream_timeout {round(min(options.timeout, RETRY_WITHIN_S) * 1000)}ms;"


def _response_headers(options: RouteOptions) -> Iterator[str]:
    headers = options.headers
    if options.hsts and "strict-transport-security" not in map(str.lower, headers):
        headers = {"Strict-Transport-Security": "max-age=31536000"} | headers
    if headers:
        yield "proxy_headers_hash_bucket_size 256;"
    for name, value in headers.items():
        yield f"proxy_hide_header {name};"
        if value:
            yield f"add_header {name} {_quoted(value).replace('$', '${dollar}')} always;"


def _destination(route: Route, options: RouteOptions, upstreams: Upstreams) -> str:
    uri = "/$stripped_uri" if options.strip_path else "$request_uri"
    if options.redirect is not None:
        base = options.redirect if "://" in options.redirect else f"$client_scheme://{options.redirect}"
        return f'{upstreams.log(route.service)} return {options.redirect_status} "{base.rstrip("/")}{uri}";'
    headers = {"Authorization": '""'} if options.basic_auth and not options.forward_credentials else {}
    if options.strip_path:
        headers["X-Forwarded-Prefix"] = _quoted(options.path.rstrip("/"))
    return upstreams.forward(
        route.service,
        route.target,
        headers,
        uri=uri if options.strip_path else "",
        sticky=route.sticky,
        tls_domain=(route.domain or "*") if route.scheme == "https" else None,
    )


def _quoted(text: str) -> str:
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'
