"""Whether every node routes to services that have just become ready.

An instance is ready on its own node first. The others learn of it from a later schedule.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

import msgspec

from manor.deploy.client.snapshot import ClusterSnapshot
from manor.deploy.client.timeouts import SCHEDULED_WITHIN_S
from manor.deploy.client.wait import Done, Outcome, Waiting
from manor.model.responses import NodeInfo
from manor.model.schedule_parts import NetworkPart, ServicePart

_APPLIED_WITHIN_S: Final = 20.0


class RoutingApplied(msgspec.Struct):
    """The nodes have the service map in which these `PROJECT/SERVICE` are ready. Done with those that stay behind."""

    services: Collection[str]
    _began_at: float | None = None
    _generation: int | None = None  # later ones are other changes

    def __call__(self, snapshot: ClusterSnapshot) -> Outcome[list[str]]:
        if self._began_at is None:
            self._began_at = snapshot.now
        waited_s = snapshot.now - self._began_at
        if self._generation is None:
            network = snapshot.schedule.network
            starting = sorted(service for service in self.services if _is_starting(network, service))
            if starting and waited_s < SCHEDULED_WITHIN_S:
                return Waiting(f"the routes to {', '.join(starting)}")
            if network.generation is None or network.generation == network.confirmed_generation:
                return Done([])
            self._generation = network.generation
        behind = [name for name, node in snapshot.brief_nodes.items() if _is_behind(node, self._generation)]
        if behind and waited_s < _APPLIED_WITHIN_S:
            return Waiting("the new routes", behind)
        return Done(behind)


def _is_starting(network: NetworkPart, service: str) -> bool:
    backends = network.services.get(service, ServicePart()).backends
    has_instances = any(backend.entries for backend in backends.values())
    return has_instances and not any(backend.ready for backend in backends.values())


def _is_behind(node: NodeInfo, generation: int) -> bool:
    """Return whether a node has yet to apply this generation of the routes.

    A node without a running lithos reports no `network` and is not awaited.
    """
    if node.state != "alive" or node.mode.mode == "maintenance" or node.report is None:
        return False
    return node.report.network is not None and node.report.routes_generation < generation
