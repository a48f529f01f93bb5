"""Read the routers in a project's labels, and turn them into entries of `x-manor.routes`."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from manor.compose.parser.model import Data, Diagnostics, Project, located
from manor.compose.traefik import middlewares
from manor.compose.traefik.labels import labels_of
from manor.compose.traefik.middlewares import is_true, items
from manor.compose.traefik.rules import Match, Untranslatable, parse_rule
from manor.compose.traefik.static_config import StaticConfig
from manor.compose.traefik.sticky import sticky_option
from manor.config.errors import Position

MIDDLEWARES_MAX: Final = 200  # of a router; chains of chains multiply

# Later versions ignore these too. Those that restrict access are left out, so that they stay errors.
_VERSION_1_LABEL: Final = re.compile(
    r"(?i)traefik\.([^.]+\.)?(port|protocol|weight|domain|tags|backend(\..+)?|frontend\.(?!auth|whitelist).+)"
)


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
    """The labels of the services that Traefik would expose."""

    def __init__(self, project: Project, config: StaticConfig, diagnostics: Diagnostics) -> None:
        self._config = config
        self._diagnostics = diagnostics
        self._sections: dict[str, dict[str, Section]] = {"routers": {}, "services": {}, "middlewares": {}}
        for name, service in project.data["services"].items():
            labels = labels_of(service)
            enable = next((value for key, (_, value) in labels.items() if key.lower() == "traefik.enable"), None)
            if is_true(enable or config.provider_option("exposedbydefault") or "true"):
                for key, (path, value) in labels.items():
                    self._add(name, key, value, project.at("services", name, *path))

    def _add(self, owner: str, key: str, value: str, at: Position) -> None:
        if match := re.fullmatch(r"(?i)traefik\.http\.(routers|services|middlewares)\.([^.]+)\.(.+)", key):
            kind = match[1].lower()
            option = match[3]
            section = self._sections[kind].setdefault(match[2].lower(), Section(owner, at))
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
        for router in sorted(self._sections["routers"].values(), key=self._is_plain):
            try:
                routes = list(self._translate(router, secure if self._is_plain(router) else []))
            except Untranslatable as error:
                self._diagnostics.error(router.at, str(error))
                continue
            translated += routes
            if not self._is_plain(router):
                secure += [route.match for route in routes]
        self._warn_of_default_rules()
        return [route for route in translated if not self._is_shadowed(route, translated)]

    def _warn_of_default_rules(self) -> None:
        """Warn of each service without a router, for which Traefik would have generated one."""
        routers = self._sections["routers"].values()
        owners = {self._config.service, *(router.owner for router in routers)}
        named = {router.options.get("service", "").partition("@")[0].lower() for router in routers}
        for name, section in self._sections["services"].items():
            if section.owner not in owners and name not in named:
                cause = f"`{section.owner}` gets no route, since Traefik's default rule is not translated"
                self._diagnostics.warn(section.at, f"{cause}; add a router with a `rule`")

    def _entry_points(self, router: Section) -> list[str]:
        return items(router.options.get("entrypoints", "").lower()) or list(self._config.public_ports)

    def _is_plain(self, router: Section) -> bool:
        return all(self._config.public_ports.get(name) != 443 for name in self._entry_points(router))

    def _ends_in_traefik(self, router: Section) -> bool:
        named = router.options.get("service", "")
        owner = self._sections["services"].get(named.partition("@")[0].lower(), router).owner
        return named.endswith("@internal") or owner == self._config.service

    def _translate(self, router: Section, secure: list[Match]) -> Iterator[Translated]:
        options = router.options
        static = self._config.options
        if self._ends_in_traefik(router):
            if "path" in options.get("rule", "").lower() and options.get("service") != "api@internal":
                raise Untranslatable("this router may hide a path of a service; write it in `x-manor.routes`")
            self._diagnostics.warn(router.at, "this router leads to Traefik itself, and is left out")
            return
        entry_points = [name for name in self._entry_points(router) if name in self._config.public_ports]
        if not entry_points:
            public = next(iter(self._config.public_ports), None)
            remedy = f"use one on port 80 or 443, such as `{public}`" if public else "publish it on port 80 or 443"
            raise Untranslatable(f"this router's entry point may be internal; {remedy}")
        names = [static.get(f"entrypoints.{name}.http.middlewares", "") for name in entry_points]
        tls_options = {static.get(f"entrypoints.{name}.http.tls.options") for name in entry_points}
        if {options.get("tls.options"), *tls_options} - {None, "default"}:
            raise Untranslatable("`tls.options` may require client certificates, which routes cannot; remove it")
        for key in options:
            if not re.match(r"(rule|rulesyntax|entrypoints|middlewares|service|priority)$|tls\b|observability", key):
                raise Untranslatable(f"cannot translate the router's `{key}`; remove it")
        rule = options.get("rule", "")
        priority = options.get("priority", "0")
        if not re.fullmatch("-?[0-9]{1,19}", priority):
            raise Untranslatable("the router's `priority` is not a number; correct it")
        matches = [match for match in parse_rule(rule) if match not in secure]
        defined = {name: section.options for name, section in self._sections["middlewares"].items()}
        listed = ",".join([*dict.fromkeys(names), options.get("middlewares", "")])
        chain = list(islice(middlewares.expand(listed, defined), MIDDLEWARES_MAX + 1)) if matches else []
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
        services = self._sections["services"]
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
