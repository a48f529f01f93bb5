"""Generate the `location` blocks that find who has an asset: one of two releases, the service, or the store. No I/O.

nginx can repeat a request after a 404, but not after the 200 with which a single-page application sends its index. So
a subrequest of `auth_request` probes the service, and `try_files` jumps to the location that its response selects.

    @asset    two releases run: @first_probe, @second_probe, then @first or @second if only that release has the file
    @late     one release lacks the file and the other refuses connections: @kept, or both probes again after a wait
    @one      the store has the file: @probe, then @kept if the service lacks it
    @service  any other request
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from manor.ingress.nginx_syntax import GZIP, QUIET, jump_if, quoted
from manor.ingress.request_files import RequestFiles
from manor.model.ingress.assets import CONTENT_TYPES
from manor.model.ingress.route_options import RouteOptions

_SIDES: Final = ("first", "second")
# nginx reads words of up to 4 KiB. A shorter prefix only sends more requests on the way through these locations.
_PREFIX_LENGTH_MAX: Final = 200
_SUFFIXES: Final = "|".join(" ".join(CONTENT_TYPES.values()).split())
# The release's own headers are not kept. Without a validator, no cache takes a later file of this name for the same.
_SEND_KEPT: Final = (
    "types { " + " ".join(f"{name} {suffixes};" for name, suffixes in CONTENT_TYPES.items()) + " } "
    'sendfile on; etag off; if_modified_since off; add_header Last-Modified "";'
)
_KEPT_HEADERS: Final = {"Cache-Control": "max-age=300", "X-Content-Type-Options": "nosniff"}
# A probe must get the whole answer, and not a 304 that hides its type.
PROBE_HEADERS: Final = dict.fromkeys(("If-Modified-Since", "If-None-Match", "If-Range", "Range"), '""')
# `auth_request` would refuse the visitor after a 401 or 403. It turns any status but these and 2xx into 500.
_END_PROBE: Final = "proxy_intercept_errors on; error_page 301 302 303 307 308 401 403 404 502 503 504 = @probed;"
# The node of a new instance sends it requests a moment before the other nodes have learnt that it is ready.
_WAIT_FOR_RELEASE: Final = "auth_request /.manor-wait; auth_delay 2s; set $has_waited 1;"
SHARED_LOCATIONS: Final = "location @probed { return 204; } location = /.manor-wait { internal; return 401; }"


class AssetRoute(NamedTuple):
    """A route of a service with assets. The texts are directives, and each list has those for two releases or none."""

    number: int
    service: str
    directory: str
    options: RouteOptions
    url_path: str
    log: str
    shared: str
    proxied: str
    to_service: str
    probe_of_service: str
    to_releases: list[str]
    probes_of_releases: list[str]


def asset_variables() -> Iterator[str]:
    """Yield what the locations need in the `http` block. A probe's result is its status and its content type."""
    for name in (*_SIDES, "service"):
        yield f'map "" ${name}_probe {{ default ""; }}'
        cases = r'"~*(^| )(404 |200 text/html)" lacks; "~(^| )50[24] " silent; default has;'
        yield f"map ${name}_probe ${name}_result {{ volatile; {cases} }}"
    only = '"~^has (?!has)" first; "~^(?!has).* has" second; "lacks lacks" kept; ~lacks late; default one;'
    yield f'map "$first_result $second_result" $after_releases {{ volatile; {only} }}'
    yield 'map "" $has_waited { default ""; }'
    yield "map $service_result $after_service { lacks kept; default service; }"


def divert_assets(route: AssetRoute) -> Iterator[str]:
    """Yield what makes a route's own location hand over a GET for a path that may be an asset's."""
    if route.options.strip_path:
        pattern = f"^{re.escape(route.options.path.rstrip('/'))}(?<stripped_path>/.*|)"
        yield f"if ($uri !~ {quoted(pattern)}) {{ return 404; }}"
    pattern = rf"^(?=/){re.escape(f'{route.url_path}/'[:_PREFIX_LENGTH_MAX])}.*\.(?i:{_SUFFIXES})$"
    yield f'set $requested_file "$is_once{_path_of(route.options)}";'
    location = f"@{'asset' if route.to_releases else 'one'}{route.number}"
    yield jump_if(f"$requested_file ~ {quoted(pattern)}", 418, location)


def asset_locations(route: AssetRoute, files: RequestFiles) -> Iterator[str]:
    def location(name: str, *directives: str) -> str:
        return f"location @{name}{route.number} {{ recursive_error_pages on; {' '.join(directives)} }}"

    def probe(name: str, subject: str, to_subject: str, following: str) -> Iterator[str]:
        path, target = f"/.manor-probe/{route.number}/{subject}", f'"@{following}{route.number}"'
        ask = f'auth_request {path}; auth_request_set ${subject}_probe "$upstream_status $upstream_http_content_type";'
        go_on = f"error_page 500 = {target}; root none; try_files /none {target};"
        yield location(name, route.log, route.shared, QUIET, ask, go_on)
        yield f"location = {path} {{ internal; {route.shared} {_END_PROBE} {to_subject} }}"

    one, store, path = f"@one{route.number}", files.assets / route.service / route.directory, _path_of(route.options)
    if route.to_releases:
        overlap = jump_if(f'-f "{files.overlap_of(route.service)}"', 418, f"@first_probe{route.number}")
        yield location("asset", overlap, f"error_page 419 = {one}; return 419;")
        yield from probe("first_probe", "first", route.probes_of_releases[0], "second_probe")
        yield from probe("second_probe", "second", route.probes_of_releases[1], "${after_releases}")
        for side, to_release in zip(_SIDES, route.to_releases, strict=True):
            gzip = GZIP if route.options.compress else ""
            yield location(side, route.shared, gzip, f"error_page 502 504 = {one};", to_release)
        yield location(
            "late",
            route.log,
            jump_if(f'-f "{store}{path}"', 418, f"@kept{route.number}"),
            jump_if("$has_waited", 419, f"@service{route.number}"),
            f"{_WAIT_FOR_RELEASE} error_page 401 = @first_probe{route.number};",
        )
    is_kept = jump_if(f'-f "{store}{path}"', 418, f"@probe{route.number}")
    yield location("one", is_kept, f"error_page 419 = @service{route.number}; return 419;")
    yield from probe("probe", "service", route.probe_of_service, "${after_service}")
    own = {name.lower() for name in route.options.headers}
    headers = (f"add_header {name} {value};" for name, value in _KEPT_HEADERS.items() if name.lower() not in own)
    found = f'root "{store}"; try_files {path} @service{route.number};'
    yield location("kept", route.log, route.shared, _SEND_KEPT, GZIP, *headers, found)
    yield location("service", route.proxied, route.to_service)


def _path_of(options: RouteOptions) -> str:
    """Return the variable with the decoded and normalised path, which has chosen the route, as the service gets it."""
    return "$stripped_path" if options.strip_path else "$uri"
