"""Wait until the ingress of every live node has applied a change."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Final

from manor.config.errors import visible
from manor.deployment.release import DeployFailed
from manor.deployment.services import schedule_of
from manor.http.client import Client, ClientError
from manor.lithos.formats.sandbox import SandboxConfig
from manor.model.ingress.routes import Route, sandbox_problem, scheduled_routes
from manor.model.ingress.status import certificates_digest, has_applied
from manor.model.names import name_nodes
from manor.model.reports import NodeReport
from manor.model.responses import CertificateInfo, NodeInfo

CONFIRMED_WITHIN_S: Final = 40.0  # a node reports an ingress that does not start after 30 s
POLL_S: Final = 0.1


def _poll_reports(agent: Client, find_behind: Callable[[dict[str, NodeReport]], list[str]]) -> list[str]:
    """Poll the live nodes' reports until none is behind, and return those that still are at the deadline."""
    deadline = time.monotonic() + CONFIRMED_WITHIN_S
    while True:
        nodes = agent.get("/v1/nodes?brief=1", dict[str, NodeInfo])
        reports = {name: node.report for name, node in nodes.items() if node.state == "alive" and node.report}
        behind = find_behind(reports)
        if not behind or time.monotonic() > deadline:
            return behind
        time.sleep(POLL_S)


def wait_for_withdrawal(agent: Client, warn: Callable[[str], None]) -> None:
    """Wait until no node serves a route that the schedule no longer has."""

    def find_behind(reports: dict[str, NodeReport]) -> list[str]:
        scheduled = scheduled_routes(schedule_of(agent.get("/v1/schedule")))
        return [name for name, report in reports.items() if not has_routes_applied(report, scheduled)]

    try:
        behind = _poll_reports(agent, find_behind)
    except ClientError as error:
        warn(visible(describe_unknown(error)))
        return
    if behind:
        warn(f"{name_nodes(behind)} may still serve removed ports and domains; see `manor status`")


def wait_for_maintenance(agent: Client, role: str, daemons: Collection[str], *, is_on: bool) -> None:
    """Wait until every ingress shows the maintenance page of these daemons, or of all, or no longer does.

    Raises DeployFailed, ClientError. A node that is too old to tell is not awaited.
    """
    routes = scheduled_routes(schedule_of(agent.get("/v1/schedule")))
    services = {route.service for route in routes if route.role == role and route.is_http}
    if daemons:
        services &= {f"{role}/{daemon}" for daemon in daemons}
    wanted = services if is_on else set()

    def is_behind(report: NodeReport) -> bool:
        if report.ingress is None or report.ingress.in_maintenance is None:
            return False
        return services.intersection(report.ingress.in_maintenance) != wanted

    behind = _poll_reports(agent, lambda reports: [name for name in reports if is_behind(reports[name])])
    if behind:
        raise DeployFailed(f"{role}: {name_nodes(behind, 'has', 'have')} not applied it yet; see `manor status`")


def wait_for_refusals(agent: Client, role: str, sandboxes: Mapping[str, SandboxConfig]) -> None:
    """Wait until each node has closed the role's routes that its sandbox forbids. Raises DeployFailed, ClientError."""
    routes = [route for route in scheduled_routes(schedule_of(agent.get("/v1/schedule"))) if route.role == role]

    def is_behind(node: str, report: NodeReport) -> bool:
        if node not in sandboxes or report.ingress is None or not report.ingress.is_enabled:
            return False
        forbidden = {route.domain or route.ports[0] for route in routes if sandbox_problem(route, sandboxes[node])}
        refused = {fault.domain or fault.port for fault in report.ingress.faults if role in fault.roles}
        return bool(forbidden) and not (_is_settled(report) and forbidden <= refused)

    behind = _poll_reports(agent, lambda reports: [name for name in reports if is_behind(name, reports[name])])
    if behind:
        raise DeployFailed(f"{role}: {name_nodes(behind)} may still serve the revoked ports; see `manor status`")


def wait_for_certificates(agent: Client) -> None:
    """Wait until every ingress serves the cluster's present certificates.

    Raises DeployFailed, ClientError. A node that is too old to tell is not awaited.
    """

    def find_behind(reports: dict[str, NodeReport]) -> list[str]:
        listed = agent.get("/v1/certificates", list[CertificateInfo])
        used = [certificate for certificate in listed if certificate.role and certificate.not_after]
        checksums = {one.domain: one.checksum for one in used if one.checksum is not None}
        if len(checksums) < len(used):  # the leader is too old
            return []
        digest = certificates_digest(checksums)
        return [name for name, report in reports.items() if not _serves_certificates(report, digest)]

    behind = _poll_reports(agent, find_behind)
    if behind:
        nodes = name_nodes(behind, "has", "have")
        raise DeployFailed(f"the change is stored, but {nodes} not applied it yet; see `manor status`")


def _serves_certificates(report: NodeReport, digest: int) -> bool:
    return report.ingress is None or (_is_settled(report) and report.ingress.certificates in (None, digest))


def _is_settled(report: NodeReport) -> bool:
    """Return whether nginx runs the plan that the rest of the report describes."""
    return report.ingress is not None and report.ingress.routes is not None and not is_stuck(report)


def has_routes_applied(report: NodeReport | None, scheduled: Sequence[Route]) -> bool:
    """Return whether a node has applied the scheduled routes, or is too old to tell."""
    return report is not None and (report.ingress is None or has_applied(report.ingress, scheduled))


def is_stuck(report: NodeReport | None) -> bool:
    """Return whether a fault concerns the whole ingress, so that nginx may still have its old configuration."""
    faults = report.ingress.faults if report and report.ingress else []
    return any(fault.port is None and fault.domain is None and not fault.roles for fault in faults)


def describe_unknown(error: ClientError) -> str:
    return f"cannot tell whether the ports and domains are served: {error}; see `manor status`"
