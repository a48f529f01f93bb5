"""Read the routers in a project's labels, and turn them into entries of `x-manor.routes`."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from manor.config.errors import Position
from manor.deploy.compose.parser.model import Data, Diagnostics, Project, located
from manor.deploy.compose.traefik import middlewares
from manor.deploy.compose.traefik.labels import labels_of
from manor.deploy.compose.traefik.middlewares import is_true, items
from manor.deploy.compose.traefik.precedence import Claim, decide
from manor.deploy.compose.traefik.rules import Match, Untranslatable, matchers_of, parse_rule
from manor.deploy.compose.traefik.static_config import StaticConfig
from manor.model.ingress.route_options import PROTECTIONS

MIDDLEWARES_MAX: Final = 200  # of a router; chains of chains multiply

# Later versions ignore these too. Those that restrict access are left out, so that they stay errors.
_VERSION_1_LABEL: Final = re.compile(
    r"(?i)traefik\.([^.]+\.)?(port|protocol|weight|domain|tags|backend(\..+)?|frontend\.(?!auth|whitelist).+)"
)

_SWITCHES: Final = ("loadbalancer.sticky", "loadbalancer.sticky.cookie")
_COOKIE: Final = "loadbalancer.sticky.cookie."


@dataclass
class Section:
    """The labels of one router, service or middleware."""

    owner: str  # the Compose service
    at: Position
    options: dict[str, str] = field(default_factory=dict)


@dataclass(frozen=True)
class Translated:
    service: str
    route: Data


class Routers:
    """The labels of some of a project's services."""

    def __init__(self, project: Project, names: Iterable[str], config: StaticConfig, diagnostics: Diagnostics) -> None:
        self._config = config
        self._diagnostics = diagnostics
        self.sections: dict[str, dict[str, Section]] = {"routers": {}, "services": {}, "middlewares": {}}
        for name in names:
            for key, (path, value) in labels_of(project.data["services"][name]).items():
                self._add(name, key, value, project.at("services", name, *path))
        self.middlewares = {name: section.options for name, section in self.sections["middlewares"].items()}

    def _add(self, owner: str, key: str, value: str, at: Position) -> None:
        if match := re.fullmatch(r"(?i)traefik\.http\.(routers|services|middlewares)\.([^.]+)\.(.+)", key):
            kind = match[1].lower()
            option = match[3]
            section = self.sections[kind].setdefault(match[2].lower(), Section(owner, at))
            option = option if kind == "middlewares" else option.lower()
            if section.options.setdefault(option, value) != value or (kind != "middlewares" and section.owner != owner):
                self._diagnostics.error(at, f"`{match[2]}` is also defined on `{section.owner}`; rename one of them")
        elif _VERSION_1_LABEL.fullmatch(key):
            self._diagnostics.warn(at, "this label is for Traefik 1, and is ignored; remove it")
        elif not re.fullmatch(r"(?i)traefik\.(enable|constraint-label|(docker|swarm)\..+)", key):
            self._diagnostics.error(at, "cannot translate this label; remove it, and use `ports` for TCP and UDP")

    def translate(self) -> list[Translated]:
        """Return the routes of all routers.

        The routers of HTTPS come first: the ingress redirects HTTP, so their twins for HTTP have no effect.
        """
        routers = self.sections["routers"]
        claims: dict[Claim, Data] = {}
        for name in sorted(routers, key=lambda name: self._is_plain(routers[name])):
            with self._reporting(routers[name]):
                claims |= self._claims(name, claims)
        self._report_default_rules()
        won: dict[Claim, list[Match]] = {claim: [] for claim in claims}
        for match, winners, equals in decide(list(claims)):
            if not winners:
                self._report_hole(match, claims)
            for claim in winners:
                won[claim].append(match)
                if any(
                    other.router != claim.router and _loses_protection(claims[other], claims[claim]) for other in equals
                ):
                    problem = "a protected router has the same priority for these requests; set this one's `priority`"
                    self._diagnostics.error(routers[claim.router].at, problem)
        self._report_shadowed([claim for claim in claims if not won[claim]], claims)
        translated: list[Translated] = []
        for claim, matches in won.items():
            with self._reporting(routers[claim.router]):
                translated += [route for match in matches for route in self._routes(claim, claims[claim], match)]
        return translated

    @contextmanager
    def _reporting(self, router: Section) -> Iterator[None]:
        try:
            yield
        except Untranslatable as error:
            self._diagnostics.error(router.at, str(error))

    def _report_hole(self, match: Match, claims: Iterable[Claim]) -> None:
        claim = next(
            claim for claim in claims if claim.alternative.excluded and claim.alternative.match.covers_host(match.host)
        )
        cause = f"no router takes `{match.host}{match.path}`, and a route cannot leave it out"
        self._diagnostics.error(self.sections["routers"][claim.router].at, f"{cause}; add a router for it")

    def _report_shadowed(self, lost: list[Claim], claims: Mapping[Claim, Data]) -> None:
        """Report each claim that gets no request because of another router."""
        for claim in lost:
            covering = (other for other in claims if other.alternative.covers(claim.alternative.match))
            winner = max(covering, key=lambda other: other.rank, default=claim)
            if winner.router != claim.router:
                is_lost = _loses_protection(claims[claim], claims[winner])
                report = self._diagnostics.error if is_lost else self._diagnostics.warn
                remedy = "raise this one's `priority`" if claim.priority[0] == winner.priority[0] else "give it HTTPS"
                at = self.sections["routers"][claim.router].at
                report(at, f"another router has priority for all of these requests; {remedy}")

    def _report_default_rules(self) -> None:
        """Report each service without a router, for which Traefik would have generated one."""
        routers = self.sections["routers"].values()
        owners = {self._config.service, *(router.owner for router in routers)}
        named = {router.options.get("service", "").partition("@")[0].lower() for router in routers}
        for name, section in self.sections["services"].items():
            if section.owner not in owners and name not in named:
                cause = f"`{section.owner}` gets no route, since Traefik's default rule is not translated"
                self._diagnostics.hazard(section.at, cause, "add a router with a `rule`, or remove these labels")

    def _entry_points(self, router: Section) -> list[str]:
        return items(router.options.get("entrypoints", "").lower()) or list(self._config.public_ports)

    def _is_plain(self, router: Section) -> bool:
        return all(self._config.public_ports.get(name) != 443 for name in self._entry_points(router))

    def public_entry_points(self, router: Section) -> list[str]:
        return [name for name in self._entry_points(router) if name in self._config.public_ports]

    def has_tls_options(self, router: Section) -> bool:
        keys = (f"entrypoints.{name}.http.tls.options" for name in self.public_entry_points(router))
        return bool({router.options.get("tls.options"), *map(self._config.options.get, keys)} - {None, "default"})

    def middlewares_of(self, router: Section) -> str:
        """Return the names of its entry points' middlewares and then of its own, as a label lists them."""
        inherited = dict.fromkeys(map(self._config.middlewares_of, self.public_entry_points(router)))
        return ",".join([*inherited, router.options.get("middlewares", "")])

    def owner_of_destination(self, router: Section) -> str:
        named = router.options.get("service", "").partition("@")[0].lower()
        return self.sections["services"].get(named, router).owner

    def ends_in_traefik(self, router: Section) -> bool:
        is_internal = router.options.get("service", "").endswith("@internal")
        return is_internal or self.owner_of_destination(router) == self._config.service

    def hides_requests(self, router: Section) -> bool:
        """Return whether a router keeps a part of a host's requests from the service that gets the rest."""
        is_partial = matchers_of(router.options.get("rule", "")) - {"host", "hostheader", "hostregexp"}
        return bool(is_partial) and self.ends_in_traefik(router) and router.options.get("service") != "api@internal"

    def _claims(self, name: str, earlier: Collection[Claim]) -> dict[Claim, Data]:
        """Return a router's claims, each with the options that its middlewares give it. Raises Untranslatable."""
        router = self.sections["routers"][name]
        if not self.ends_in_traefik(router):
            return self._claims_of_rule(name, earlier)
        with suppress(Untranslatable):
            claims = {} if router.options.get("service") == "api@internal" else self._claims_of_rule(name, earlier)
            if claims and all("redirect" in route for route in claims.values()):
                return claims
        if self.hides_requests(router):
            raise Untranslatable("this router may hide a path of a service; write it in `x-manor.routes`")
        self._diagnostics.warn(router.at, "this router leads to Traefik itself, and is left out")
        return {}

    def _claims_of_rule(self, name: str, earlier: Collection[Claim]) -> dict[Claim, Data]:
        router = self.sections["routers"][name]
        options = router.options
        if not self.public_entry_points(router):
            public = max(self._config.public_ports, key=self._config.public_ports.__getitem__, default=None)
            remedy = f"use one on port 80 or 443, such as `{public}`" if public else "publish it on port 80 or 443"
            raise Untranslatable(f"this router's entry point may be internal; {remedy}")
        if self.has_tls_options(router):
            raise Untranslatable("`tls.options` may require client certificates, which routes cannot; remove it")
        for key in options:
            if not re.match(r"(rule|rulesyntax|entrypoints|middlewares|service|priority)$|tls\b|observability", key):
                raise Untranslatable(f"cannot translate the router's `{key}`; remove it")
        rule = options.get("rule", "")
        if not re.fullmatch("-?[0-9]{1,19}", options.get("priority", "0")):
            raise Untranslatable("the router's `priority` is not a number; correct it")
        is_plain = self._is_plain(router)
        priority = int(options.get("priority", "0")) or len(rule)
        others = {claim.alternative: self.sections["routers"][claim.router] for claim in earlier if is_plain}
        twins = {alternative for alternative, other in others.items() if not self._is_plain(other)}
        secure_hosts = {one.match.host for one, other in others.items() if "http" not in self._schemes(other)}
        # The ingress does this by itself, whatever the rule is.
        with suppress(Untranslatable):
            if is_plain and not middlewares.apply_chain(self._chain(router), Match("*.")):
                return {}
        claims = {}
        for alternative in (one for one in parse_rule(rule) if one not in twins):
            for match, route in middlewares.apply_chain(self._chain(router), alternative.match).items():
                claims[Claim(name, alternative._replace(match=match), (match.host not in secure_hosts, priority))] = (
                    route
                )
        return claims

    def _chain(self, router: Section) -> middlewares.Chain:
        expanded = middlewares.expand(self.middlewares_of(router), self.middlewares)
        chain = list(islice(expanded, MIDDLEWARES_MAX + 1))
        if len(chain) > MIDDLEWARES_MAX:
            raise Untranslatable(f"the router has more than {MIDDLEWARES_MAX} middlewares; shorten its chains")
        return middlewares.Chain(chain, self._schemes(router), lambda text: self._diagnostics.warn(router.at, text))

    def _schemes(self, router: Section) -> list[str]:
        if self._is_plain(router):
            return ["http"]
        # An entry point that manor cannot see may give TLS to a router without the label.
        has_tls = any(key.startswith("tls") and value.lower() != "false" for key, value in router.options.items())
        has_port_80 = 80 in map(self._config.public_ports.get, self._entry_points(router))
        return ["https", "http"] if has_port_80 and not has_tls else ["https"]

    def _routes(self, claim: Claim, options: Data, match: Match) -> Iterator[Translated]:
        """Yield the route for those requests of a claim that it has won. Raises Untranslatable."""
        router = self.sections["routers"][claim.router]
        if match.path != claim.alternative.match.path and options.get("strip-path"):
            raise Untranslatable(f"cannot strip a part of the path `{match.path}`; remove the negation from the rule")
        if not self.ends_in_traefik(router):
            service, route = self._destination(router)
        else:
            # Any service can hold a redirect.
            owners = (one.owner for one in (router, *self.sections["routers"].values()))
            service, route = next((owner for owner in owners if owner != self._config.service), ""), {}
        route |= {"domain": match.host} | options
        if match.exact or match.path != "/":
            route |= {"path": match.path, "match": "exact" if match.exact else "prefix"}
        if "redirect" in route:
            route.pop("sticky", None)
        if service:
            yield Translated(service, {located(key, router.at): value for key, value in route.items()})

    def _destination(self, router: Section) -> tuple[str, Data]:
        services = self.sections["services"]
        named = re.sub("@(docker|swarm)$", "", router.options.get("service", "").lower())
        own = [name for name, section in services.items() if section.owner == router.owner]
        if not named and not own:
            return router.owner, {}
        if named not in services and (named or len(own) > 1):
            raise Untranslatable("cannot tell the router's service; set `service` to one that labels define")
        section = services[named or own[0]]
        for key, value in section.options.items():
            is_destination = key.startswith("loadbalancer.server.") or not key.startswith("loadbalancer.")
            if is_destination and key != "loadbalancer.server.port" and value.lower() not in ("http", "https", "h2c"):
                raise Untranslatable(f"cannot translate the service's `{key}`; remove it")
            if key.startswith("loadbalancer.healthcheck"):
                self._diagnostics.warn(section.at, f"`{key}` is ignored; requests go to any ready instance")
        port = section.options.get("loadbalancer.server.port")
        sticky = sticky_option(section.options, lambda text: self._diagnostics.warn(section.at, text))
        is_https = section.options.get("loadbalancer.server.scheme", "").lower() == "https"
        options = {"port": port, "sticky": sticky, "scheme": "https" if is_https else None}
        return section.owner, {key: value for key, value in options.items() if value}


def _loses_protection(route: Data, winner: Data) -> bool:
    return any(route[key] != winner.get(key) for key in route.keys() & PROTECTIONS)


def sticky_option(labels: Mapping[str, str], warn: Callable[[str], None]) -> Data | bool:
    """Return the option. `labels` are in lower case; as in Traefik, an attribute or an empty switch turns it on."""
    attributes = {key: value for key, value in labels.items() if key.startswith("loadbalancer.sticky.")}
    attributes.pop(_SWITCHES[1], None)
    switches = [is_true(labels[key] or "true") for key in _SWITCHES if key in labels]
    if not all(switches) or not (switches or attributes):
        return False
    cookie: Data = {}
    for key, value in attributes.items():
        match key.removeprefix(_COOKIE):
            case _ if not value:
                pass
            case "name" | "path" | "domain" as option:
                cookie[option] = value
            case "maxage":
                cookie["max-age"] = value
            case "samesite":
                cookie["same-site"] = value.lower()
            case "secure":
                cookie["secure"] = is_true(value)
            case "httponly":
                cookie["http-only"] = is_true(value)
            case _:
                warn(f"`{key}` is ignored; remove it")
    return cookie or True
