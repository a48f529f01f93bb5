"""Tell from node reports whether traffic can still reach the instances that an update has retired. Pure.

The scheduler ends an update when it drops the last old instance. Each node routes to that instance until it has applied
the new service map, and the ingress may reuse a connection to it until it has drained.
"""

from __future__ import annotations

import re
from collections.abc import Container, Iterator, Mapping
from typing import Any, Final

from manor.verwalter.models import Cutover, NodeInfo
from manor.verwalter.schedule import ENTRY_SUFFIX, found_at
from manor.verwalter.scheduler.reports import NodeReport

_INSTANCE: Final = re.compile(rf"(?P<sandbox>[^/]+)/(?P<daemon>.+){ENTRY_SUFFIX}\.[0-9]+")


def find_cutovers(
    schedule: Mapping[str, Any], nodes: Mapping[str, NodeInfo], scheduled: Container[tuple[str, str]]
) -> dict[str, Cutover]:
    """By role. `scheduled` has the node and name of each instance in the schedule."""
    generation = found_at(schedule, "network", "generation")
    if not isinstance(generation, int):
        return {}
    live = {host: node for host, node in nodes.items() if node.state != "dead" and node.mode.mode != "maintenance"}
    reports = {host: node.report for host, node in live.items()}
    retired = {*_reported_retired(reports, scheduled), *_unreported_retired(schedule, reports)}
    if not retired:
        return {}
    behind = {host: report for host, report in reports.items() if _is_behind(report, generation)}
    awaited = sorted(host for host, report in behind.items() if report is None or _reports_generations(report))
    has_old_nodes = len(awaited) < len(behind)
    cutovers = {}
    for role, part in (schedule.get("roles") or {}).items():
        daemons = [daemon for sandbox, daemon in retired if sandbox == (part or {}).get("sandbox", role)]
        is_proxied = any(
            found_at(schedule, "network", "services", f"{role}/{name}", "request_ports") for name in daemons
        )
        if daemons and (behind or is_proxied):
            cutovers[role] = Cutover(nodes=awaited, lingers=is_proxied or has_old_nodes)
    return cutovers


def _reported_retired(
    reports: Mapping[str, NodeReport | None], scheduled: Container[tuple[str, str]]
) -> Iterator[tuple[str, str]]:
    """The sandbox and daemon of each instance that has left the schedule and has not drained."""
    for host, report in reports.items():
        if report is None or not report.instances:
            continue
        for name, instance in report.instances.items():
            if (host, name) not in scheduled and instance.drained is not True and (match := _INSTANCE.fullmatch(name)):
                yield match["sandbox"], match["daemon"]


def _unreported_retired(
    schedule: Mapping[str, Any], reports: Mapping[str, NodeReport | None]
) -> Iterator[tuple[str, str]]:
    """Likewise from the service map, for the nodes that have not reported to a new leader yet."""
    for host in (host for host, report in reports.items() if report is None):
        for name, service in schedule["network"].get("services", {}).items():
            if found_at(service, "backends", host, "draining"):
                yield service["sandbox"], name.partition("/")[2]


def _is_behind(report: NodeReport | None, generation: int) -> bool:
    """A node without lithos routes nothing."""
    return report is None or (report.instances is not None and report.routes_generation < generation)


def _reports_generations(report: NodeReport) -> bool:
    """Zero is also the first generation. Every lithos that prepares images reports them."""
    return report.routes_generation > 0 or report.prepared_images is not None
