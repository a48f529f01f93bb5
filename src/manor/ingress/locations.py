"""Generate the `location` blocks of a domain from its routes. No I/O.

Users' text has passed `RouteOptions.__problems__`, and is quoted here. nginx matches the decoded and normalised path,
but forwards the path as it was sent. Where that could lead past a protected route, the two must agree.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Final

from manor.ingress import asset_locations as assets
from manor.ingress.forward_auth import auth_directives, auth_locations, identity_headers
from manor.ingress.nginx_syntax import GZIP, QUIET, jump_if, location_file_name, quoted
from manor.ingress.passthrough import PEER_AS_FALLBACK, trusts_headers
from manor.ingress.plan import IngressPlan
from manor.ingress.rate_limits import rate_limit_directives, rate_limit_location
from manor.ingress.request_files import RequestFiles
from manor.ingress.route_access import REFUSE_PLAIN_HTTP, access_directives, htpasswd
from manor.ingress.upstreams import RETRY_WITHIN_S, Upstreams
from manor.model.ingress.assets import asset_host, route_directory
from manor.model.ingress.route_options import RouteOptions
from manor.model.ingress.routes import Route
from manor.model.ingress.unavailable_page import UNAVAILABLE_PAGE

_DOT_SEGMENT: Final = r"^[^?]*(?:[/\x5c]|%2f|%5c)(?:\.|%2e){1,2}(?:[/\x5c;?#]|%2f|%5c|%3b|$)"
_SEPARATOR: Final = r"(?:[/\x5c]|;[^/\x5c]*+)++"  # what some server takes for one `/`
_SEGMENT_END: Final = r"(?:[/\x5c;\x00-\x20\x85\xa0]|$)"
_KEEPING_METHOD: Final = {301: 308, 302: 307}
_SHOW_PAGE: Final = (
    "types { } default_type text/html; charset utf-8; "
    "add_header Retry-After 60 always; add_header Cache-Control no-store always;"
)


def http_variables() -> Iterator[str]:
    """Yield what the locations need in the `http` block."""
    yield 'geo $dollar { default "$"; }'  # nginx has no escape for it
    yield 'map $is_once $unless_get { default /.; "" ""; }'  # after a file's name, this makes it name none
    yield from assets.asset_variables()
    yield r'map "$host $http_host" $names_two_hosts { "~*^(\S+) (\1\.?(:[0-9]*)?)?$" 0; default 1; }'


def location_files(plan: IngressPlan) -> dict[str, str]:
    """Return the password files and maintenance pages that the locations refer to, by name."""
    users = (route.options.basic_auth for route in plan.routes if route.options)
    pages = (maintenance.page or UNAVAILABLE_PAGE for maintenance in plan.maintenance.values())
    return {location_file_name(text): text for text in (*map(htpasswd, filter(None, users)), *pages)}


def domain_locations(
    plan: IngressPlan, routes: Sequence[Route], upstreams: Upstreams, files: RequestFiles | None = None
) -> str:
    """Return the body of the `server` blocks for the routes of one domain, or for the route of a published port 80."""
    blocks = []
    # A `forward-auth` service may have rules for paths too.
    is_guarded = any(route.forward_auth or (route.is_protected and len(routes) > 1) for route in routes)
    if any(route.is_protected and route.role == routes[0].role for route in plan.routes):
        blocks.append("if ($names_two_hosts) { return 400; }")  # the request line chooses the server, not `Host`
    if is_guarded:
        blocks.append(f"if ($request_uri ~* {quoted(_DOT_SEGMENT)}) {{ return 400; }}")
    for index, route in enumerate(
        sorted(routes, key=lambda route: (route.options or RouteOptions()).specificity, reverse=True)
    ):
        options = route.options or RouteOptions()
        destination, log = _destination(plan, route, upstreams), upstreams.log(route.service)
        maintenance = plan.maintenance.get(route.role)
        is_in_maintenance = maintenance is not None and maintenance.covers(route.service.partition("/")[2])
        if maintenance and is_in_maintenance and options.redirect is None:
            page = location_file_name(maintenance.page or UNAVAILABLE_PAGE)
            blocks.append(f"location = /.manor-maintenance/{index} {{ internal; {log} {_SHOW_PAGE} alias {page}; }}")
            # Unlike `return`, `try_files` runs after the access checks.
            destination = f"{log} error_page 503 /.manor-maintenance/{index}; root none; try_files /none =503;"
        errors = f"error_page 502 = @refused{index}; error_page 504 = @silent{index};"
        limits = _limits(options, is_tls=route.scheme == "https")
        headers = " ".join(_response_headers(options))
        access = list(access_directives(options))
        if options.forward_auth:
            access += [*auth_directives(options.forward_auth, index), QUIET]
            blocks += auth_locations(plan, route, index, upstreams, headers)
        if options.rate_limit:
            access.append(rate_limit_directives(route, options.rate_limit, index))
            blocks.append(rate_limit_location(options.rate_limit, index, f"{log} {headers}"))
        if plan.shares_tls_port and trusts_headers(plan):
            access.append(PEER_AS_FALLBACK)
        shared = " ".join([*access, *limits, headers])
        proxied = " ".join([shared, GZIP if options.compress else "", errors])
        checks = list(_path_checks(options, is_guarded=is_guarded))
        if options.basic_auth and (route.domain in plan.awaited_certificates or route.domain in plan.certificates):
            checks.append(REFUSE_PLAIN_HTTP)
        if files and options.redirect is None and not is_in_maintenance:
            checks.append("recursive_error_pages on;")
            if route.service in plan.asset_paths and options.keeps_assets:
                asset_route = _asset_route(plan, route, index, upstreams, shared, proxied, destination)
                checks += assets.divert_assets(asset_route)
                blocks += assets.asset_locations(asset_route, files)
            if plan.release_addresses.get(route.service) and not route.sticky:
                checks.append(jump_if(f'-f "{files.overlap_of(route.service)}$unless_get"', 419, f"@both{index}"))
                to_both = upstreams.forward_to_both(route.service, route.target, *_forwarding(plan, route))
                blocks.append(f"location @both{index} {{ {proxied} {to_both} }}")
        blocks.append(f"location {_selector(options)} {{ {' '.join(checks)} {proxied} {destination} }}")
        blocks.append(_unavailable(f"@refused{index}", 502, log))
        blocks.append(_unavailable(f"@silent{index}", 504, log))
    if any(route.service in plan.asset_paths for route in routes):
        blocks.append(assets.SHARED_LOCATIONS)
    if all(route.options and route.options.shown_path for route in routes):
        blocks.append(f"location / {{ {upstreams.log(routes[0].service)} return 404; }}")
    return "\n".join(blocks)


def _asset_route(
    plan: IngressPlan, route: Route, number: int, upstreams: Upstreams, shared: str, proxied: str, destination: str
) -> assets.AssetRoute:
    options = route.options or RouteOptions()
    headers, uri, tls_domain = _forwarding(plan, route)
    to_address = partial(upstreams.forward_to_address, route.service, route.target, tls_domain=tls_domain)
    probe = partial(to_address, headers=headers | assets.PROBE_HEADERS, uri=uri or "$request_uri")
    releases = plan.release_addresses.get(route.service, ())
    return assets.AssetRoute(
        number=number,
        service=route.service,
        directory=route_directory(route, asset_host(route, plan.routes)),
        options=options,
        url_path=plan.asset_paths[route.service],
        log=upstreams.log(route.service),
        shared=shared,
        proxied=proxied,
        to_service=destination,
        probe_of_service=probe(plan.addresses[route.service]),
        to_releases=[to_address(address, headers=headers, uri=uri) for address in releases],
        probes_of_releases=list(map(probe, releases)),
    )


def _unavailable(name: str, status: int, log: str) -> str:
    """Return the location that handles nginx's own errors: 503 if no instance accepted the connection."""
    page = f'types {{ }} default_type text/html; add_header Retry-After 5 always; return 503 "{UNAVAILABLE_PAGE}";'
    return f'location {name} {{ {log} if ($upstream_connect_time ~ "[0-9]$") {{ return {status}; }} {page} }}'


def _selector(options: RouteOptions) -> str:
    """Return the match of a route's `location`.

    A protected or rate-limited path also takes the spellings that applications may read as the same.
    """
    if not options.shown_path:
        return "/"
    if not (options.is_protected or options.rate_limit):
        return f"~ {quoted(_path_pattern(options, '$'))}"
    path = options.path if options.match == "prefix" else options.path.rstrip("/")
    end = {"segments": _SEGMENT_END, "prefix": "", "exact": f"(?:{_SEPARATOR})?$"}[options.match]
    return f"~* {quoted('^' + re.escape(path).replace('/', _SEPARATOR) + end)}"


def _path_pattern(options: RouteOptions, end: str) -> str:
    if options.match == "segments":
        return f"^{re.escape(options.path.rstrip('/'))}(?:/|{end})"
    return f"^{re.escape(options.path)}" + (f"(?:{end})" if options.match == "exact" else "")


def _path_checks(options: RouteOptions, *, is_guarded: bool) -> Iterator[str]:
    if is_guarded and options.shown_path and not options.is_protected:
        yield f"if ($request_uri !~ {quoted(_path_pattern(options, '[?]|$'))}) {{ return 400; }}"
    if options.strip_path:
        pattern = f"^{re.escape(options.path.rstrip('/'))}(?:/|(?=[?])|$)(?<stripped_uri>.*)"
        yield f"if ($request_uri !~ {quoted(pattern)}) {{ return 404; }}"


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
            yield f"add_header {name} {quoted(value).replace('$', '${dollar}')} always;"


def _destination(plan: IngressPlan, route: Route, upstreams: Upstreams) -> str:
    options = route.options or RouteOptions()
    headers, uri, tls_domain = _forwarding(plan, route)
    if options.redirect is None:
        return upstreams.forward(route.service, route.target, headers, uri, route.sticky, tls_domain)
    base = options.redirect if "://" in options.redirect else f"$client_scheme://{options.redirect}"
    target = base.rstrip("/") + (uri or "$request_uri")
    status = options.redirect_status
    others = _KEEPING_METHOD.get(status, status) if options.redirect_keeps_method else status
    unless_get = f'if ($request_method != GET) {{ return {others} "{target}"; }}' * (others != status)
    return f'{upstreams.log(route.service)} {unless_get} return {status} "{target}";'


def _forwarding(plan: IngressPlan, route: Route) -> tuple[dict[str, str], str, str | None]:
    """Return the `headers`, `uri` and `tls_domain` with which a route's requests are forwarded."""
    options = route.options or RouteOptions()
    headers = {"Authorization": '""'} if options.basic_auth and not options.forward_credentials else {}
    headers |= identity_headers(route, plan.sign_on_routes)
    if options.strip_path:
        headers["X-Forwarded-Prefix"] = quoted(options.path.rstrip("/"))
    uri = "/$stripped_uri" if options.strip_path else ""
    return headers, uri, (route.domain or "*") if route.scheme == "https" else None
