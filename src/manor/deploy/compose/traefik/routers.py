"""Read the routers in a project's labels, and turn them into entries of `x-manor.routes`."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from manor.config.errors import Position
from manor.deploy.compose.parser.model import Data, Diagnostics, Project, located
from manor.deploy.compose.traefik import middlewares
from manor.deploy.compose.traefik.labels import labels_of
from manor.deploy.compose.traefik.middlewares import is_true, items
from manor.deploy.compose.traefik.rules import Match, Untranslatable, matchers_of, parse_rule
from manor.deploy.compose.traefik.static_config import StaticConfig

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
    match: Match
    priority: int
    route: Data
    at: Position

    @property
    def is_protected(self) -> bool:
        return "basic-auth" in self.route or "allow" in self.route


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
        translated: list[Translated] = []
        secure: list[Match] = []
        for router in sorted(self.sections["routers"].values(), key=self._is_plain):
            try:
                routes = list(self._translate(router, secure if self._is_plain(router) else []))
            except Untranslatable as error:
                self._diagnostics.error(router.at, str(error))
                continue
            translated += routes
            if not self._is_plain(router):
                secure += [route.match for route in routes]
        self._report_default_rules()
        return [route for route in translated if not self._is_shadowed(route, translated)]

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

    def _translate(self, router: Section, secure: list[Match]) -> Iterator[Translated]:
        options = router.options
        if self.hides_requests(router):
            raise Untranslatable("this router may hide a path of a service; write it in `x-manor.routes`")
        if self.ends_in_traefik(router):
            self._diagnostics.warn(router.at, "this router leads to Traefik itself, and is left out")
            return
        if not self.public_entry_points(router):
            public = next(iter(self._config.public_ports), None)
            remedy = f"use one on port 80 or 443, such as `{public}`" if public else "publish it on port 80 or 443"
            raise Untranslatable(f"this router's entry point may be internal; {remedy}")
        if self.has_tls_options(router):
            raise Untranslatable("`tls.options` may require client certificates, which routes cannot; remove it")
        for key in options:
            if not re.match(r"(rule|rulesyntax|entrypoints|middlewares|service|priority)$|tls\b|observability", key):
                raise Untranslatable(f"cannot translate the router's `{key}`; remove it")
        rule = options.get("rule", "")
        priority = options.get("priority", "0")
        if not re.fullmatch("-?[0-9]{1,19}", priority):
            raise Untranslatable("the router's `priority` is not a number; correct it")
        matches = [match for match in parse_rule(rule) if match not in secure]
        expanded = middlewares.expand(self.middlewares_of(router), self.middlewares)
        chain = list(islice(expanded, MIDDLEWARES_MAX + 1)) if matches else []
        if len(chain) > MIDDLEWARES_MAX:
            raise Untranslatable(f"the router has more than {MIDDLEWARES_MAX} middlewares; shorten its chains")
        if self._is_plain(router) and any(kind == "redirectscheme" for kind, _ in chain):
            return  # it never reached the service
        for match in matches:
            service, route = self._destination(router)
            route["domain"] = match.host
            if match.exact or match.path != "/":
                route |= {"path": match.path, "match": "exact" if match.exact else "prefix"}
            for kind, written in chain:
                middlewares.apply(kind, written, match, route, lambda text: self._diagnostics.warn(router.at, text))
            if "redirect" in route:
                route = {key: value for key, value in route.items() if key not in ("basic-auth", "allow", "sticky")}
            route = {located(key, router.at): value for key, value in route.items()}
            yield Translated(service, match, int(priority) or len(rule), route, router.at)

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

    def _is_shadowed(self, route: Translated, routes: list[Translated]) -> bool:
        """Return whether a router of higher priority takes all of a route's requests, and report it if so.

        In Traefik the highest priority wins, and in manor the longest path.
        """
        for other in routes:
            if other.priority > route.priority and other.match.covers(route.match):
                report = self._diagnostics.error if route.is_protected else self._diagnostics.warn
                report(route.at, "another router has priority for all of these requests; raise this one's `priority`")
                return True
        return False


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
