"""Check that services listen on the ports that their domains and published ports lead to.

Readiness does not show that: a health check replaces the check of the port, and of several ports one is enough.

- A closed port is an error if a whole domain leads to it, or if none of the service's routes works. The instances must
  also listen somewhere else, and have been ready for a minute.
- Any other closed port is a warning, because many images publish ports that open only with some setting.
- UDP is not checked, and counts as working.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from typing import Final
from urllib.parse import quote

from manor.deployment.services import schedule_of
from manor.http.client import Client
from manor.model.ingress.routes import Route
from manor.model.responses import OpenPorts
from manor.model.views.listings import list_instances

_ESSENTIAL_WITHIN_S: Final = 60.0  # since the instance became ready; a health check may pass before the port opens
_OPTIONAL_WITHIN_S: Final = 3.0
_POLL_S: Final = 0.25
_SAMPLE_SIZE: Final = 3  # instances of a service; each further node would cost a request


@dataclass(frozen=True, slots=True)
class ClosedTarget:
    """A route whose target port is closed in `instances`. `is_essential`: the service is of no use without it."""

    route: Route
    instances: list[OpenPorts]
    is_everywhere: bool
    is_essential: bool

    @property
    def patience_s(self) -> float:
        """How much longer the port may take to open."""
        ready_for_s = min(instance.ready_for_ms for instance in self.instances) / 1000
        return (_ESSENTIAL_WITHIN_S if self.is_essential else _OPTIONAL_WITHIN_S) - ready_for_s

    @property
    def is_error(self) -> bool:
        """Whether the closed port fails the command. A program that listens nowhere may still be starting."""
        is_misdirected = all(
            instance.ports or self.route.target in instance.loopback_ports for instance in self.instances
        )
        return self.is_essential and self.is_everywhere and is_misdirected and self.patience_s <= 0

    def __str__(self) -> str:
        target = self.route.target
        subject = "the service" if self.is_everywhere else "an instance"
        ports = sorted({port for instance in self.instances for port in instance.ports})
        if any(target in instance.loopback_ports for instance in self.instances):
            cause = f"{subject} listens on it only at localhost; make it listen on 0.0.0.0"
        elif ports:
            cause = f"{subject} listens only on {', '.join(map(str, ports))}; correct the port, or remove the route"
        else:
            cause = f"{subject} listens on no TCP port yet; see `manor logs {self.route.service}`"
        return f"{self.route.service}: {self.route} leads to port {target}, but {cause}"


def wait_for_targets(
    agent: Client, routes: Sequence[Route], nodes: Collection[str], say: Callable[[str], None]
) -> list[ClosedTarget]:
    """Return the targets that stay closed. `nodes` are those that can tell. Raises ClientError."""
    deadline = time.monotonic() + _ESSENTIAL_WITHIN_S  # an instance that keeps restarting never gets old enough
    is_announced = False
    while nodes:
        closed = list(_find_closed(routes, _fetch_open_ports(agent, routes, nodes)))
        awaited = [target for target in closed if target.patience_s > 0]
        if not awaited or time.monotonic() > deadline:
            return closed
        slowest = max(awaited, key=lambda target: target.patience_s)
        if not is_announced and slowest.patience_s > _OPTIONAL_WITHIN_S:
            route = slowest.route
            say(f"{route.service} does not listen on port {route.target} yet; waiting up to {slowest.patience_s:.0f} s")
            is_announced = True
        time.sleep(_POLL_S)
    return []


def _fetch_open_ports(agent: Client, routes: Sequence[Route], nodes: Collection[str]) -> dict[str, list[OpenPorts]]:
    """Return, for each service, the open ports of a sample of its ready instances."""
    services = {route.service for route in routes}
    placed: dict[tuple[str, str], dict[str, str]] = defaultdict(dict)  # role and node -> instance -> service
    for instance in list_instances(dict(schedule_of(agent.get("/v1/schedule"))), {}):
        service = f"{instance.role}/{instance.daemon}"
        if service in services and instance.node in nodes:
            placed[instance.role, instance.node][instance.name] = service
    open_ports: dict[str, list[OpenPorts]] = defaultdict(list)
    for (role, node), instances in placed.items():
        if all(len(open_ports[service]) >= _SAMPLE_SIZE for service in instances.values()):
            continue
        response = agent.get(f"/v1/listeners/{role}?node={quote(node)}", dict[str, OpenPorts])
        for name in instances.keys() & response.keys():
            open_ports[instances[name]].append(response[name])
    return open_ports


def _find_closed(routes: Sequence[Route], open_ports: dict[str, list[OpenPorts]]) -> Iterator[ClosedTarget]:
    proxied = [route for route in routes if not (route.options and route.options.redirect)]
    working = {
        route.service
        for route in proxied
        if route.udp or any(route.target in instance.ports for instance in open_ports.get(route.service, ()))
    }
    for route in proxied:
        instances = open_ports.get(route.service, [])
        closed = [instance for instance in instances if route.target not in instance.ports]
        if closed and not route.udp:
            is_whole_domain = route.address == route.domain
            yield ClosedTarget(
                route=route,
                instances=closed,
                is_everywhere=len(closed) == len(instances),
                is_essential=is_whole_domain or route.service not in working,
            )
