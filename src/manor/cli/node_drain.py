"""Wait for the effects of a node's mode."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Final

from manor.client.conditions.services import SETTLED_STATES
from manor.deployment.drain import Resident, residents
from manor.deployment.services import ClusterView
from manor.http.client import Client
from manor.model.role_state import STABLE_MS
from manor.model.schedule import found_at
from manor.model.views.storage import describe_storage
from manor.model.views.volumes import users_of
from manor.provision.errors import SetupFailed
from manor.provision.joining import wait_for
from manor.volumes.pin import read_pins

DRAINED_WITHIN_S: Final = 600.0
_OBSTACLE_LASTS_S: Final = 15.0  # before it counts, because the move of another service may end it
_STORED_WITHIN_S: Final = 10.0


def wait_for_view(agent: Client, within_s: float, awaited: Callable[[ClusterView], str | None]) -> ClusterView:
    """Return the cluster once `awaited` names nothing. Raises SetupFailed with what it named last."""
    view = ClusterView({}, {})
    last: str | None = "a response of the cluster"

    def is_done() -> bool:
        nonlocal view, last
        view = ClusterView.fetch(agent)
        last = awaited(view)
        return last is None

    try:
        wait_for(within_s, "gave up", is_done)
    except SetupFailed as error:
        raise SetupFailed(f"waited for {last}, and {error}") from None
    return view


def awaited_mode(view: ClusterView, node: str, mode: str) -> str | None:
    """Name the awaited mode until the schedule has it, then return None.

    A follower stores the schedule a moment after the leader has responded to an action.
    """
    scheduled = found_at(view.schedule, "state", "_cluster", "modes", node, "mode") or "active"
    return None if scheduled == mode and node in view.nodes else f"the mode of {node} to be `{mode}`"


def wait_for_moves(agent: Client, node: str, within_s: float = DRAINED_WITHIN_S) -> list[Resident]:
    """Wait until all that can leave a draining node has stopped there. Return the rest."""
    blocked_since: dict[str, float] = {}

    def awaited(view: ClusterView) -> str | None:
        nonlocal blocked_since
        if mode := awaited_mode(view, node, "drain"):
            return mode
        if view.nodes[node].state != "dead" and view.nodes[node].report is None:
            return f"a report from {node}"
        now = time.monotonic()
        staying = list(residents(view, node))
        if view.nodes[node].mode.drained:  # global services go last
            leaving = [resident.name for resident in staying]
        else:
            blocked_since = {
                resident.name: blocked_since.get(resident.name, now) for resident in staying if resident.obstacle
            }
            blocked = {name for name, since in blocked_since.items() if now - since >= _OBSTACLE_LASTS_S}
            leaving = [resident.name for resident in staying if resident.tie is None and resident.name not in blocked]
        if not leaving and (replicated := _awaited_volume(view, node)):
            return replicated
        return f"{', '.join(leaving)} to leave {node} (see `manor status`)" if leaving else None

    return list(residents(wait_for_view(agent, within_s, awaited), node))


def _awaited_volume(view: ClusterView, node: str) -> str | None:
    """Name a replicated volume, or a service of one, that has yet to arrive on another node; or return None.

    Its services stop before they start elsewhere, so their leaving proves nothing.
    """
    pins = read_pins(view.schedule)
    began = found_at(view.schedule, "state", "_cluster", "modes", node, "ts")
    for volume in describe_storage(view.schedule, view.nodes).volumes:
        pin = pins[volume.name]
        if pin.host == node and pin.can_fail_over:
            return f"{volume.name} to leave {node}"
        if not (pin.arrivals and isinstance(began, int) and pin.arrivals[-1].generation >= began):
            continue
        if volume.pending:
            return f"{volume.name} to be attached on {volume.node} (see `manor storage status`)"
        for qualified_name in users_of(view.schedule, volume.name):
            project, _, name = qualified_name.partition("/")
            service = view.services(project).get(name) if project in view.projects else None
            if service is not None and service.state not in SETTLED_STATES:
                return f"{qualified_name} to be ready on {volume.node} (see `manor status`)"
    return None


def rebalancing_notice(agent: Client, activated: str) -> str | None:
    view = wait_for_view(agent, _STORED_WITHIN_S, lambda view: awaited_mode(view, activated, "active"))
    services = found_at(view.schedule, "state", "_cluster", "rebalancing", "daemons")
    if services and isinstance(services, list):
        return f"replicas of {', '.join(services)} share a node; rebalancing starts in {STABLE_MS // 60_000} minutes"
    return None
