"""The decisions of a rolling reboot. Pure. An `awaited_…` function names what is missing, or returns None."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from manor.config.errors import ManorError
from manor.deploy.client.snapshot import ClusterView
from manor.deploy.deployment.nodes.drain import Resident, host_writers, residents, runs_on
from manor.model.ingress.status import routes_digest
from manor.model.reports import NodeReport
from manor.model.responses import NodeMode


def require_rebootable(view: ClusterView, node: str) -> None:
    """Raise ManorError if the node is not alive, or if others are down and its reboot would cost the majority.

    Fewer than three nodes always lose their majority, so that is no reason.
    """
    state = view.nodes[node].state if node in view.nodes else "no member"
    if state != "alive":
        raise ManorError(f"{node} is {state}, so it cannot be drained; see `manor status`, or name the other nodes")
    down = sorted(name for name, info in view.nodes.items() if info.state != "alive")
    remaining = len(view.nodes) - len(down) - 1
    if down and 2 * remaining <= len(view.nodes):
        remedy = f"first bring back {', '.join(down)}, which `manor doctor` examines"
        raise ManorError(f"without {node} the cluster would have no majority; {remedy}")


def require_harmless(view: ClusterView, node: str) -> None:
    """Raise ManorError if a service would leave its host paths, or an update is paused. `--force` skips this."""
    if writers := ", ".join(host_writers(view, node)):
        raise ManorError(
            f"{writers} would move away from the host paths on {node} that it writes to; deploy it with the constraint "
            f"`node.hostname == {node}`, or add --force if the nodes share those paths"
        )
    paused = ", ".join(name for name, role in view.projects.items() if role.update and role.update.paused)
    if paused:
        raise ManorError(f"the update of {paused} is paused; finish it or roll it back, or add --force")


def awaited_work(view: ClusterView, node: str) -> str | None:
    work = [f"the update of {name}" for name, role in view.projects.items() if role.update is not None]
    work += [
        operation.reason
        for operation in view.schedule.operations.values()
        if node in operation.nodes and not operation.has_ended
    ]
    work += runs_on(view, node)
    return f"{', '.join(work)} to end (--force does not wait)" if work else None


def order(view: ClusterView, names: Iterable[str], leader: str) -> list[str]:
    """Return the nodes in reboot order.

    Drained nodes come first, to make room for the others. The leader comes last, for a single election.
    """
    return sorted(names, key=lambda name: (view.nodes[name].mode.mode == "active", name == leader))


def pauses(view: ClusterView, names: Sequence[str]) -> dict[str, list[Resident]]:
    """Return, for each node, the services that are down while it reboots."""
    by_node = {}
    for name in names:
        if view.nodes[name].mode.mode != "active":
            view = ClusterView(view.schedule, {**view.nodes, name: replace(view.nodes[name], mode=NodeMode())})
        pausing = [resident for resident in residents(view, name) if resident.tie is not None and resident.pauses]
        if pausing:
            by_node[name] = pausing
    return by_node


def awaited_routes(view: ClusterView) -> str | None:
    """Name the nodes that have yet to apply the routes, or return None. One without lithos reports no generation."""
    generation = view.schedule.network.generation or 0
    behind = [
        name
        for name, node in view.nodes.items()
        if node.state == "alive" and node.report is not None and 0 < node.report.routes_generation < generation
    ]
    return f"{', '.join(behind)} to apply the routes" if behind else None


def awaited_return(view: ClusterView, node: str, boot_id: str) -> str | None:
    """Name the node until it has rejoined with `boot_id`, then return None.

    The leader may still have a report from before the reboot.
    """
    info = view.nodes.get(node)
    if info is None or info.state != "alive" or info.report is None or info.report.boot_id != boot_id:
        return f"{node} to rejoin the cluster"
    return None


def awaited_ingress(view: ClusterView, node: str, before: ClusterView) -> str | None:
    """Name what the node's ingress lacks, or return None once it serves all that it served before."""
    report = view.nodes[node].report
    if report is None:
        return f"a response from {node}"
    if report.ingress is None or not report.ingress.is_enabled:
        return None
    if report.ingress.routes != routes_digest(view.schedule.routes):
        return "its ingress"
    earlier = _ingress_faults(before.nodes[node].report)
    new = [text for subject, text in _ingress_faults(report).items() if subject not in earlier]
    return f"its ingress ({new[0]})" if new else None


def _ingress_faults(report: NodeReport | None) -> dict[tuple[str | None, str | None], str]:
    """Return a node's closed ports and ingress faults, by port and domain."""
    faults: dict[tuple[str | None, str | None], str] = {}
    if report is not None and report.network is not None:
        faults |= {
            (closed.port, None): f"{closed.port} is closed: {closed.cause}" for closed in report.network.closed_ports
        }
    if report is not None and report.ingress is not None:
        faults |= {(fault.port, fault.domain): fault.text for fault in report.ingress.faults}
    return faults


def awaited_services(view: ClusterView, before: ClusterView) -> str | None:
    """Name the services with fewer ready instances than they had before and should have now, or return None."""
    missing = []
    for project in sorted(before.projects.keys() & view.projects.keys()):
        earlier = before.services(project)
        for name, service in view.services(project).items():
            if name in earlier and service.ready < min(earlier[name].ready, service.wanted):
                missing.append(f"{project}/{name}" + (f" ({service.error})" if service.error else ""))
    return f"{', '.join(missing)} to be ready again" if missing else None
