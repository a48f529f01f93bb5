"""Wait for the effects of a node's mode."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from manor.deploy.client.conditions.nodes import DRAINED_WITHIN_S, drains_within_s
from manor.deploy.client.conditions.reports import require_reports
from manor.deploy.client.conditions.services import SETTLED_STATES, is_stuck
from manor.deploy.client.connection import Connection
from manor.deploy.client.snapshot import ClusterSnapshot, ClusterView
from manor.deploy.client.timeouts import REPORT_ARRIVES_WITHIN_S
from manor.deploy.client.wait import Done, Failed, Outcome, Say, Waiting, to_stderr
from manor.deploy.deployment.nodes.drain import Resident, residents
from manor.deploy.provision.errors import SetupFailed
from manor.http.client import Client
from manor.model.role_state import STABLE_MS
from manor.model.views.services import ServiceStatus
from manor.model.views.storage import describe_storage
from manor.model.views.volumes import users_of

_OBSTACLE_LASTS_S: Final = 15.0  # before it counts, because the move of another service may end it
_SEE_STATUS: Final = "see `manor status`"


def wait_for_view(
    agent: Client, within_s: float, awaited: Callable[[ClusterView], str | None], say: Say = to_stderr
) -> ClusterView:
    """Return the cluster once `awaited` names nothing. The agent may be down meanwhile. Raises ManorError."""

    def check(snapshot: ClusterSnapshot) -> Outcome[ClusterView]:
        missing = awaited(snapshot.view)
        return Done(snapshot.view) if missing is None else Waiting(missing, remedy=_SEE_STATUS)

    return Connection(agent, say).wait(check, within_s=within_s, unknown_within_s=within_s, error=SetupFailed)


def awaited_mode(view: ClusterView, node: str, mode: str) -> str | None:
    """Name the awaited mode until the schedule has it, then return None.

    A follower stores the schedule a moment after the leader has responded to an action.
    """
    scheduled = view.schedule.mode_of(node).mode
    return None if scheduled == mode and node in view.nodes else f"the mode of {node} to be `{mode}`"


def wait_for_moves(agent: Client, node: str, within_s: float | None = None, say: Say = to_stderr) -> list[Resident]:
    """Wait until all that can leave a draining node has stopped there and is ready elsewhere. Return the rest.

    Without `within_s`, it waits as long as the services may take to start and stop.
    """
    condition = Evacuated(node, within_s)
    return Connection(agent, say).wait(condition, within_s=within_s or DRAINED_WITHIN_S, error=SetupFailed)


@dataclass
class Evacuated:
    """The condition of `wait_for_moves`."""

    node: str
    within_s: float | None = None
    _blocked_since: dict[str, float] = field(default_factory=dict, init=False)

    def __call__(self, snapshot: ClusterSnapshot) -> Outcome[list[Resident]]:
        view = snapshot.view
        node = self.node
        if mode := awaited_mode(view, node, "drain"):
            return Waiting(mode, remedy=_SEE_STATUS)
        snapshot.require_leader()
        require_reports(view, [node], "it may keep its instances")
        staying = list(residents(view, node))
        if failure := _returned_volume(view, node):
            return Failed(failure)
        if view.nodes[node].mode.drained:  # global services go last
            leaving = [resident.name for resident in staying]
        else:
            blocked = self._blocked(staying, snapshot.now)
            leaving = [resident.name for resident in staying if resident.tie is None and resident.name not in blocked]
        missing = f"{', '.join(leaving)} to leave {node}" if leaving else _awaited_volume(view, node)
        if missing is None and (successors := _awaited_successors(view, node)):
            for service in successors:
                # One without a node may only wait for its image or its volume, so no waiting time counts against it.
                if is_stuck(service, waited_s=0):
                    name = f"{service.project}/{service.service}"
                    return Failed(
                        f"{name} has left {node}, but does not start: {service.error}; see `manor logs {name}`"
                    )
            names = ", ".join(f"{service.project}/{service.service}" for service in successors)
            missing = f"{names} to be ready on another node"
        if missing is None:
            return Done(staying)
        return Waiting(missing, remedy=_SEE_STATUS, within_s=self.within_s or drains_within_s(view.projects.values()))

    def _blocked(self, staying: list[Resident], now: float) -> set[str]:
        """Return the services whose obstacle has lasted."""
        names = [resident.name for resident in staying if resident.obstacle]
        self._blocked_since = {name: self._blocked_since.get(name, now) for name in names}
        return {name for name, since in self._blocked_since.items() if now - since >= _OBSTACLE_LASTS_S}


def _awaited_successors(view: ClusterView, node: str) -> list[ServiceStatus]:
    """Return the services that have stopped on the node first, and are not ready elsewhere yet."""
    return [
        view.services(project)[name]
        for project in view.projects
        if (state := view.schedule.state_of(project)) is not None
        for name, nodes in state.drained_from.items()
        if node in nodes and name in view.services(project)
    ]


def _returned_volume(view: ClusterView, node: str) -> str | None:
    """Describe a replicated volume that has come back to the node during its drain, or return None."""
    drain = view.schedule.cluster.modes.get(node)
    for key, pin in view.schedule.pins.items():
        has_returned = pin.host == node and drain and pin.has_arrived_since(drain.ts)
        if has_returned and pin.replication is not None and pin.replication.error:
            return f"{key} stays on {node} for now: {pin.replication.error}"
    return None


def _awaited_volume(view: ClusterView, node: str) -> str | None:
    """Name a replicated volume, or a service of one, that has yet to arrive on another node; or return None.

    Its services stop before they start elsewhere, so their leaving proves nothing.
    """
    pins = view.schedule.pins
    drain = view.schedule.cluster.modes.get(node)
    for volume in describe_storage(view.schedule, view.nodes).volumes:
        pin = pins[volume.name]
        if pin.host == node and pin.can_fail_over:
            return f"{volume.name} to leave {node}"
        if not (drain and pin.has_arrived_since(drain.ts)):
            continue
        if volume.pending:
            return f"{volume.name} to be attached on {volume.node} (see `manor storage status`)"
        for qualified_name in users_of(view.schedule, volume.name):
            project, _, name = qualified_name.partition("/")
            service = view.services(project).get(name) if project in view.projects else None
            if service is not None and service.state not in SETTLED_STATES:
                return f"{qualified_name} to be ready on {volume.node}"
    return None


def rebalancing_notice(agent: Client, activated: str) -> str | None:
    view = wait_for_view(agent, REPORT_ARRIVES_WITHIN_S, lambda view: awaited_mode(view, activated, "active"))
    rebalancing = view.schedule.cluster.rebalancing
    if rebalancing and (services := rebalancing.daemons):
        return f"replicas of {', '.join(services)} share a node; rebalancing starts in {STABLE_MS // 60_000} minutes"
    return None
