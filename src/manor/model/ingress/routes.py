"""Domains and published ports: their syntax, who owns each, and what a sandbox allows. No I/O."""

from __future__ import annotations

import contextlib
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Annotated, Any, Final

import msgspec

from manor.config.ports import CANTAL_PORT, VERWALTER_PORT
from manor.config.units import Check
from manor.model.allowances import Allowances
from manor.model.ingress.forward_auth import ForwardAuth
from manor.model.ingress.route_options import DOMAIN_PATTERN, DeclaredRoute, RouteOptions, Scheme
from manor.model.ingress.sticky_cookie import StickyCookie
from manor.model.network.service_map import HOST_NAME, NODE_PORTS, parse_service_port
from manor.model.schedule import found_at

HTTP_PORTS: Final = (80, 443)
ROUTES_PER_DAEMON_MAX: Final = 256
HOST_MODE_SUFFIX: Final = " host"  # of a published port
PROXY_PROTOCOL_SUFFIX: Final = " proxy-protocol"  # of a domain's port 443
_RESERVED_PORTS: Final = (CANTAL_PORT, VERWALTER_PORT)

Port = Annotated[int, msgspec.Meta(ge=1, le=65_535)]


class Route(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A domain or a port of every node, and the port `target` of the service `ROLE/DAEMON` that it leads to."""

    service: Annotated[str, msgspec.Meta(pattern=rf"\A{HOST_NAME}/{HOST_NAME}\Z")]
    target: Port
    domain: Annotated[str, msgspec.Meta(pattern=rf"\A{DOMAIN_PATTERN}\Z")] | None = None
    port: Port = 80
    udp: bool = False
    loopback: bool = False
    options: RouteOptions | None = None  # of the long form
    # Stored schedules have this beside `options`.
    sticky: StickyCookie | None = None
    host_mode: bool = False  # a node that runs an instance sends the port straight to it
    scheme: Scheme | None = None  # what `target` speaks; None: the ingress finds out
    # The service is a proxy with its own certificates, and this is its port 80 or 443 for `domain`.
    passthrough: bool = False
    # Each connection begins with a PROXY header, which has the client's address.
    proxy_protocol: bool = False

    def __post_init__(self) -> None:
        for part in (self.options, self.sticky):
            for _, problem in part.__problems__() if part else ():
                raise ValueError(problem)

    def __str__(self) -> str:
        if self.passthrough:
            return f"port {self.port} of {self.domain}"
        return f"domain {self.address}" if self.domain else f"port {self.port}{'/udp' * self.udp}"

    @property
    def address(self) -> str:
        """The domain with its path; empty for a published port."""
        return (self.domain or "") + (self.options.shown_path if self.options else "")

    @property
    def summary(self) -> str:
        """The route as listings show it: `shop.example/admin (password)`, or `8080->80`."""
        if self.terminated_domain is None:
            address = f"{self.domain}:" if self.domain else "127.0.0.1:" * self.loopback
            return f"{address}{self.port}->{self.target}{'/udp' * self.udp}"
        options = self.options or RouteOptions()
        if options.redirect:
            return f"{self.address}->{options.redirect}"
        present = {**options.protections, "rate limit": options.rate_limit, "sticky sessions": self.sticky}
        notes = [note for note, value in present.items() if value]
        return f"{self.address} ({' and '.join(notes)})" if notes else self.address

    @property
    def terminated_domain(self) -> str | None:
        """The domain, if the ingress terminates its TLS and so needs a certificate."""
        return None if self.passthrough else self.domain

    @property
    def is_protected(self) -> bool:
        return self.options is not None and self.options.is_protected

    @property
    def forward_auth(self) -> ForwardAuth | None:
        return self.options.forward_auth if self.options else None

    @property
    def auth_service(self) -> str:
        """The service that `forward_auth` queries, which is always of the route's own role; empty without one."""
        return f"{self.role}/{self.forward_auth.daemon}" if self.forward_auth else ""

    @property
    def is_wildcard(self) -> bool:
        return self.domain is not None and self.domain.startswith("*")

    @property
    def role(self) -> str:
        return self.service.partition("/")[0]

    @property
    def ports(self) -> list[str]:
        """The ports that the route uses on the nodes, such as `80/tcp`."""
        protocol = "udp" if self.udp else "tcp"
        numbers = HTTP_PORTS if self.terminated_domain else [self.port]
        return [f"{number}/{protocol}" for number in numbers]

    @property
    def target_port(self) -> str:
        return f"{self.target}/{'udp' if self.udp else 'tcp'}"

    @property
    def is_http(self) -> bool:
        """Whether the route is proxied as HTTP. A published port 80 is: it gets the requests that match no domain."""
        return self.port == 80 and not self.udp and not self.loopback

    @property
    def is_tls(self) -> bool:
        """Whether the route is port 443 of a service. Without a domain, it gets the names that no other route has."""
        return self.port == 443 and not self.udp and not self.loopback

    @property
    def is_web(self) -> bool:
        """Whether the route is on the ports that all projects share."""
        return self.is_http or self.is_tls


def required_ports(routes: Sequence[Route]) -> list[tuple[int, ...]]:
    """Return groups of TCP ports, of each of which a service with these routes must open one.

    A whole domain needs its own. Otherwise any one is enough, because images often publish optional ports.
    """
    groups: list[tuple[int, ...]] = [(route.target,) for route in routes if route.address == route.terminated_domain]
    if routes and not any(route.udp for route in routes):
        groups.append(tuple(sorted({route.target for route in routes})))
    return groups


def parse_domain(text: str, service: str = "") -> Route:
    """Parse `HOST:TARGET_PORT`. Raises ValueError."""
    host, _, target = text.lower().partition(":")
    if not re.fullmatch(DOMAIN_PATTERN, host) or not target.isdecimal():
        raise ValueError(f"{text[:80]!r} is not a domain and port; write `example.com:8000` (in Punycode if not ASCII)")
    return Route(service=service, domain=host, target=parse_service_port(target)[0])


def parse_published(text: str, service: str = "") -> Route:
    """Parse `[127.0.0.1:]PORT:TARGET_PORT[/udp][ host]` or `DOMAIN:PORT:TARGET_PORT[ proxy-protocol]`.

    Raises ValueError.
    """
    if named := re.fullmatch(r"(?![0-9.]+:)([^:]+):([0-9]+):([0-9]+)", text.removesuffix(PROXY_PROTOCOL_SUFFIX)):
        has_header = text.endswith(PROXY_PROTOCOL_SUFFIX)
        if has_header and named[2] != "443":
            raise ValueError("only port 443 can get a PROXY header; on port 80, read X-Forwarded-For")
        if named[2] not in ("80", "443"):
            raise ValueError(f"only ports 80 and 443 are shared by domain; write `{named[2]}:{named[3]}`")
        route = parse_domain(f"{named[1]}:{named[3]}", service)
        return msgspec.structs.replace(route, port=int(named[2]), passthrough=True, proxy_protocol=has_header)
    match = re.fullmatch(r"(127\.0\.0\.1:)?([0-9]+):([0-9]+(?:/.*)?)", text.removesuffix(HOST_MODE_SUFFIX))
    if match is None:
        raise ValueError(f"{text[:80]!r} is not a port mapping; write `8080:80`, `127.0.0.1:8080:80` or `53:53/udp`")
    port, (target, protocol) = parse_service_port(match[2])[0], parse_service_port(match[3])
    if port in _RESERVED_PORTS or port in NODE_PORTS:
        raise ValueError(f"manor itself uses port {port}; publish another")
    is_loopback = bool(match[1])
    is_host_mode = text.endswith(HOST_MODE_SUFFIX)
    if is_loopback and is_host_mode:
        raise ValueError("a port on 127.0.0.1 cannot be in host mode; remove one of the two")
    return Route(
        service=service, port=port, target=target, udp=protocol == "udp", loopback=is_loopback, host_mode=is_host_mode
    )


def _check(parse: Callable[[str], Route]) -> Check:
    def problem(text: str) -> str | None:
        try:
            parse(text)
        except ValueError as error:
            return str(error)
        return None

    return Check(problem)


Domain = Annotated[str, _check(parse_domain)]
PublishedPort = Annotated[str, _check(parse_published)]


def default_target(listen: Iterable[object]) -> int:
    """Return the port of a route that names none: the daemon's lowest TCP port, or 80. Raises ValueError."""
    ports = (parse_service_port(str(port)) for port in listen)
    return min((port for port, protocol in ports if protocol == "tcp"), default=80)


def long_route(service: str, declared: DeclaredRoute, listen: Iterable[object] = ()) -> Route:
    """Build a route from its long form. `listen` has the daemon's ports. Raises ValueError."""
    for _, problem in declared.__problems__():
        raise ValueError(problem)
    target = declared.port or default_target(listen)
    return Route(
        service=service,
        domain=declared.domain.lower(),
        target=target,
        options=declared.options,
        sticky=declared.sticky_cookie,
        scheme=declared.scheme,
    )


def declared_routes(service: str, options: object) -> list[Route]:
    """Return the routes in a mapping with `domains`, `publish` and `routes`. Raises ValueError.

    Of two for the same address or port, a protected one counts, or else the first.
    """
    routes = [
        parse(text, service)
        for key, parse in (("domains", parse_domain), ("publish", parse_published), ("fallback", parse_published))
        for text in msgspec.convert(found_at(options, key) or (), tuple[str, ...])
    ]
    listen = msgspec.convert(found_at(options, "listen") or (), tuple[Any, ...])
    for declared in msgspec.convert(found_at(options, "routes") or (), tuple[DeclaredRoute, ...]):
        routes.append(long_route(service, declared, listen))
    found: dict[str, Route] = {}
    for route in sorted(routes, key=lambda route: not route.is_protected):
        found.setdefault(str(route), route)
    if len(found) > ROUTES_PER_DAEMON_MAX:
        raise ValueError(f"a daemon can have at most {ROUTES_PER_DAEMON_MAX} domains and published ports")
    return list(found.values())


def hide_from_old_leaders(service: dict[str, list[Any]]) -> None:
    """Move a service's short HTTP routes to the keys that schedules store for a role that has long ones."""
    for route in map(parse_domain, reversed(service.pop("domains", []))):
        service.setdefault("routes", []).insert(0, {"domain": route.domain, "port": route.target})
    if fallback := [text for text in service.get("publish", ()) if parse_published(text).is_http]:
        service["fallback"] = fallback
        service["publish"] = [text for text in service["publish"] if text not in fallback]


def split_routes(routes: Sequence[Route]) -> tuple[list[Route], list[Route]]:
    """Return the routes that a schedule stores as `ingress`, and those in `extended_ingress`.

    The second part has all HTTP routes of each role that has a route with options.
    """
    roles = {route.role for route in routes if route.options}
    plain = [route for route in routes if not route.is_http or route.role not in roles]
    return plain, [route for route in routes if route.is_http and route.role in roles]


def scheduled_routes(data: object) -> list[Route]:
    """Return the routes that a schedule has granted."""
    routes: list[Route] = []
    with contextlib.suppress(msgspec.ValidationError):  # a custom scheduler's own `network`
        routes += msgspec.convert(found_at(data, "network", "ingress") or [], list[Route])
    with contextlib.suppress(msgspec.ValidationError):
        extended = msgspec.convert(found_at(data, "network", "extended_ingress") or [], list[Route])
        compressed = msgspec.convert(found_at(data, "network", "compressed_ingress") or [], set[int])
        routes += [_with_compress(route) if index in compressed else route for index, route in enumerate(extended)]
    return routes


def _with_compress(route: Route) -> Route:
    options = route.options and msgspec.structs.replace(route.options, compress=True)
    return msgspec.structs.replace(route, options=options)


def grant(
    wanted: Iterable[Route], held: Iterable[Route], allowed: Mapping[str, str] = {}
) -> tuple[list[Route], dict[Route, str]]:
    """Return the granted routes, and the reason for each refused one. A role keeps what it already holds.

    `allowed` has the role that may serve an exact domain although another role's wildcard covers it.
    """
    incumbents = {(route.role, route.domain or str(route)): route.passthrough for route in held}
    owners: dict[str, Route] = {}  # by domain: all of its paths belong to one role
    granted: dict[str, Route] = {}
    below: dict[str, dict[str, Route]] = defaultdict(dict)  # wildcard -> role -> a domain that it would cover
    any_domain, refused = None, {}

    def rank(route: Route) -> tuple[bool, ...]:
        held_passthrough = incumbents.get((route.role, route.domain or str(route)))
        is_held = held_passthrough is not None
        is_held_wildcard = is_held and route.is_wildcard  # it stays when a domain below it is no longer allowed
        return not is_held, not is_held_wildcard, not route.is_protected, route.passthrough != held_passthrough

    for route in sorted(wanted, key=rank):
        labels = (route.domain or "").split(".")
        wildcards = [".".join(["*", *labels[start:]]) for start in range(1, len(labels))]
        if allowed.get(route.domain or "") == route.role:
            wildcards = []
        overlapping = [*map(owners.get, [route.domain or "", *wildcards]), *below[route.domain or ""].values()]
        rivals = [granted.get(str(route)), *(other for other in overlapping if other and other.role != route.role)]
        if route.domain:
            on_http_ports = [granted.get(f"port {port}") for port in HTTP_PORTS]
            rivals += [other for other in on_http_ports if other and other.loopback]
            if (owner := owners.get(route.domain)) and owner.passthrough != route.passthrough:
                rivals.append(owner)
        elif route.port in HTTP_PORTS and not route.udp and route.loopback:
            rivals.append(any_domain)
        if rival := next(filter(None, rivals), None):
            refused[route] = f"{route} is taken: {rival.service} has {rival}; {_conflict_remedy(route, rival)}"
            continue
        granted[str(route)] = route
        if route.domain:
            any_domain = owners[route.domain] = route
        for wildcard in wildcards:
            below[wildcard][route.role] = route
    return sorted(granted.values(), key=str), refused


def _conflict_remedy(route: Route, rival: Route) -> str:
    if route.is_web and rival.is_web and not (route.domain or rival.domain):
        return "to share the port, name the domains of one of them in `domains`"
    if not (route.domain and rival.domain) or route.is_wildcard == rival.is_wildcard:
        if route.role == rival.role:
            return "remove one of the two"
        return f"give `{route.role}` another, or first remove it from `{rival.role}`"
    exact = rival if route.is_wildcard else route
    return f"to serve both, an administrator can run `manor sandbox allow {exact.role} --domain {exact.domain}`"


def sandbox_problem(route: Route, sandbox: Allowances) -> str | None:
    """Return why the sandbox does not allow the route, with the command that would."""
    needed = Allowances(ports=tuple((port, port) for port in (HTTP_PORTS if route.domain else (route.port,))))
    if sandbox.covers(needed):
        return None
    command = sandbox.missing(needed).command(route.role)
    return f"the sandbox does not allow {route}; an administrator can run `{command}`"
