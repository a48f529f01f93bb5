"""Tell from node reports whether traffic can still reach the instances that an update has retired. Pure.

The scheduler ends an update when it drops the last old instance. Each node routes to that instance until it has applied
the new service map, and the ingress may reuse a connection to it until it has drained.
A worker fetches its own tasks, so it counts until it has exited.
"""

from __future__ import annotations

import re
from collections.abc import Container, Iterator, Mapping
from typing import Final

from msgspec.structs import replace

from manor.model.reports import NodeReport
from manor.model.responses import Cutover, NodeInfo
from manor.model.schedule import ENTRY_SUFFIX, found_at
from manor.model.schedule_parts import NetworkPart, Schedule, ServicePart

_INSTANCE: Final = re.compile(rf"(?P<sandbox>[^/]+)/(?P<daemon>.+){ENTRY_SUFFIX}\.[0-9]+")


def find_cutovers(
    schedule: Schedule, nodes: Mapping[str, NodeInfo], scheduled: Container[tuple[str, str]]
) -> dict[str, Cutover]:
    """Return the unfinished cutovers, by role. `scheduled` has the node and name of each instance in the schedule."""
    live = {host: node for host, node in nodes.items() if node.state != "dead" and node.mode.mode != "maintenance"}
    reports = {host: node.report for host, node in live.items()}
    running = set(_reported_retired(reports, scheduled, with_drained=True))
    unreported = {host for host, report in reports.items() if report is None}
    if not running and not unreported:
        return {}
    network = schedule.network
    retired = {*_reported_retired(reports, scheduled), *_draining_on(network, unreported)}
    if network.generation is None or not (retired or running):
        return {}
    behind = sorted(host for host, report in reports.items() if is_behind(report, network.generation))
    cutovers = {}
    for role, part in schedule.roles.items():
        daemons = [daemon for sandbox, daemon in retired if sandbox == (part.sandbox or role)]
        is_proxied = any(network.services.get(f"{role}/{name}", ServicePart()).request_ports for name in daemons)
        if daemons and (behind or is_proxied):
            cutovers[role] = Cutover(nodes=behind, lingers=is_proxied)
        own = (daemon for sandbox, daemon in running if sandbox == role)
        workers = sorted(daemon for daemon in own if _is_worker(schedule, role, daemon))
        if workers:
            cutovers[role] = replace(cutovers.get(role, Cutover()), workers=workers)
    return cutovers


def _is_worker(schedule: Schedule, role: str, daemon: str) -> bool:
    """Return whether it is a Compose service that is removed, listens nowhere, or has no route and no dependent."""
    project = schedule.project_of(role)
    if project is None or project.name != role:
        return False
    if not schedule.network.services.get(f"{role}/{daemon}", ServicePart()).listens:
        return True
    if any(route.service == f"{role}/{daemon}" for route in schedule.routes):
        return False
    state = schedule.partial_state_of(role)
    declared = found_at(state.slots[state.slot].declaration, "daemons") if state.slot in state.slots else None
    others = declared.values() if isinstance(declared, Mapping) else ()
    return not any(daemon in (options or {}).get("after", ()) for options in others)


def _reported_retired(
    reports: Mapping[str, NodeReport | None], scheduled: Container[tuple[str, str]], *, with_drained: bool = False
) -> Iterator[tuple[str, str]]:
    """Yield the sandbox and daemon of each instance that has left the schedule and, by default, has not drained."""
    for host, report in reports.items():
        if report is None or not report.instances:
            continue
        for name, instance in report.instances.items():
            counts = with_drained or instance.drained is not True
            if (host, name) not in scheduled and counts and (match := _INSTANCE.fullmatch(name)):
                yield match["sandbox"], match["daemon"]


def _draining_on(network: NetworkPart, hosts: Container[str]) -> Iterator[tuple[str, str]]:
    """Yield the sandbox and daemon of the draining backends on nodes that have not reported to a new leader yet."""
    for name, service in network.services.items():
        if any(backend.draining and host in hosts for host, backend in service.backends.items()):
            yield service.sandbox, name.partition("/")[2]


def is_behind(report: NodeReport | None, generation: int) -> bool:
    """Return whether a node may still route by an older generation. A node without lithos routes nothing."""
    return report is None or (report.instances is not None and report.routes_generation < generation)
