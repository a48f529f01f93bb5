"""Whether services listen on the ports that their domains and published ports lead to.

The scheduler keeps a new instance of a Compose release from being ready until it does. The same rule is applied here
to what it does not see: native releases, rollbacks, and routes that change without their service. A closed port that
the rule does not require is only worth a warning. UDP is not checked.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final

import msgspec

from manor.deploy.client.snapshot import ClusterSnapshot
from manor.deploy.client.wait import Done, Outcome, Waiting
from manor.model.ingress.routes import Route, required_ports
from manor.model.network.expected_ports import ExpectedPorts, ListeningPorts
from manor.model.responses import OpenPorts
from manor.model.views.listings import list_instances

_ESSENTIAL_WITHIN_S: Final = 60.0  # since the instance became ready; a health check may pass before the port opens
_OPTIONAL_WITHIN_S: Final = 3.0
_SAMPLE_SIZE: Final = 3  # instances of a service; each further node would cost a request


class ClosedTarget(msgspec.Struct, frozen=True):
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
        return self.is_essential and self.is_everywhere and all(self._faults()) and self.patience_s <= 0

    def __str__(self) -> str:
        subject = "the service" if self.is_everywhere else "an instance"
        fault = next(filter(None, self._faults()), f"listens on no TCP port yet; see `manor logs {self.route.service}`")
        return f"{self.route.service}: {self.route} leads to port {self.route.target}, but {subject} {fault}"

    def _faults(self) -> Iterator[str | None]:
        expected = ExpectedPorts(required=((self.route.target,),))
        for instance in self.instances:
            ports = ListeningPorts(reachable=tuple(instance.ports), loopback=tuple(instance.loopback_ports))
            yield expected.describe_fault(ports) if expected.missing(ports) else None


class TargetsOpen(msgspec.Struct):
    """The routes' target ports are open. Done with those that stay closed. `nodes` are those that can tell."""

    routes: Sequence[Route]
    nodes: Collection[str]
    _began_at: float | None = None

    def __call__(self, snapshot: ClusterSnapshot) -> Outcome[list[ClosedTarget]]:
        if self._began_at is None:
            self._began_at = snapshot.now
        open_ports, hosts = self._sample(snapshot)
        closed = list(_find_closed(self.routes, open_ports))
        awaited = [target for target in closed if target.patience_s > 0]
        # An instance that keeps restarting never gets old enough.
        if not awaited or snapshot.now - self._began_at > _ESSENTIAL_WITHIN_S:
            return Done(closed)
        route = max(awaited, key=lambda target: target.patience_s).route
        return Waiting(f"{route.service} to open port {route.target}", hosts[route.service])

    def _sample(self, snapshot: ClusterSnapshot) -> tuple[dict[str, list[OpenPorts]], dict[str, set[str]]]:
        """Return, for each service, the open ports of some of its ready instances, and the nodes of those."""
        services = {route.service for route in self.routes}
        placed: dict[tuple[str, str], dict[str, str]] = defaultdict(dict)  # role and node -> instance -> service
        for instance in list_instances(snapshot.schedule, {}):
            service = f"{instance.role}/{instance.daemon}"
            if service in services and instance.node in self.nodes:
                placed[instance.role, instance.node][instance.name] = service
        open_ports: dict[str, list[OpenPorts]] = defaultdict(list)
        hosts: dict[str, set[str]] = defaultdict(set)
        for (role, node), instances in placed.items():
            if all(len(open_ports[service]) >= _SAMPLE_SIZE for service in instances.values()):
                continue
            response = snapshot.get_from(node, f"/v1/listeners/{role}", dict[str, OpenPorts])
            for name in instances.keys() & response.keys():
                open_ports[instances[name]].append(response[name])
                hosts[instances[name]].add(node)
        return open_ports, hosts


def _find_closed(routes: Sequence[Route], open_ports: Mapping[str, list[OpenPorts]]) -> Iterator[ClosedTarget]:
    proxied = [route for route in routes if not (route.options and route.options.redirect)]
    for route in proxied:
        instances = open_ports.get(route.service, [])
        closed = [instance for instance in instances if route.target not in instance.ports]
        if closed and not route.udp:
            groups = required_ports([other for other in proxied if other.service == route.service])
            own = [set(group) for group in groups if route.target in group]
            is_essential = any(group.isdisjoint(instance.ports) for group in own for instance in closed)
            yield ClosedTarget(route, closed, is_everywhere=len(closed) == len(instances), is_essential=is_essential)
