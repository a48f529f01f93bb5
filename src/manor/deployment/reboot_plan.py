"""The decisions of a rolling reboot. Pure. An `awaited_…` function names what is missing, or returns None."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from manor.config.errors import ManorError
from manor.deployment.drain import Resident, residents
from manor.deployment.services import ClusterView
from manor.verwalter.models import NodeMode
from manor.verwalter.schedule import found_at


def require_rebootable(view: ClusterView, node: str) -> None:
    """Raises ManorError. Fewer than three nodes always lose their majority, so that is no reason."""
    state = view.nodes[node].state if node in view.nodes else "no member"
    if state != "alive":
        raise ManorError(f"{node} is {state}, so it cannot be drained; see `manor status`, or name the other nodes")
    down = sorted(name for name, other in view.nodes.items() if other.state != "alive")
    if down and 2 * (len(view.nodes) - len(down) - 1) <= len(view.nodes):
        raise ManorError(f"without {node} the cluster would have no majority; first bring back {', '.join(down)}")


def order(view: ClusterView, names: Iterable[str], leader: str) -> list[str]:
    """Drained nodes come first, to make room for the others. The leader comes last, for a single election."""
    return sorted(names, key=lambda name: (view.nodes[name].mode.mode == "active", name == leader))


def pauses(view: ClusterView, names: Sequence[str]) -> dict[str, list[Resident]]:
    """Node -> the services that are down while it reboots."""
    found = {}
    for name in names:
        if view.nodes[name].mode.mode != "active":
            view = ClusterView(view.schedule, {**view.nodes, name: replace(view.nodes[name], mode=NodeMode())})
        if pausing := [one for one in residents(view, name) if one.tie is not None and one.pauses]:
            found[name] = pausing
    return found


def awaited_routes(view: ClusterView) -> str | None:
    """An older node reports no generation."""
    generation = found_at(view.schedule, "network", "generation") or 0
    behind = [
        name
        for name, node in view.nodes.items()
        if node.state == "alive" and node.report is not None and 0 < node.report.routes_generation < generation
    ]
    return f"{', '.join(behind)} to apply the routes" if behind else None


def awaited_return(view: ClusterView, node: str, boot_id: str) -> str | None:
    """The leader may still have a report from before the reboot. An older node or leader passes no boot id on."""
    info = view.nodes.get(node)
    if info is None or info.state != "alive" or info.report is None or info.report.boot_id not in ("", boot_id):
        return f"{node} to rejoin the cluster"
    return None


def awaited_services(view: ClusterView, before: ClusterView) -> str | None:
    """Each service must have as many ready instances as before, unless fewer are wanted now."""
    missing = []
    for project in sorted(before.projects.keys() & view.projects.keys()):
        earlier = before.services(project)
        for name, service in view.services(project).items():
            if name in earlier and service.ready < min(earlier[name].ready, service.wanted):
                missing.append(f"{project}/{name}" + (f" ({service.error})" if service.error else ""))
    return f"{', '.join(missing)} to be ready again" if missing else None
