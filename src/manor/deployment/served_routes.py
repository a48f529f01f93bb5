"""After a rollout, list the ports and URLs that the nodes serve, and say why they do not serve the others."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from manor.config.errors import visible
from manor.deployment.ingress_changes import CONFIRMED_WITHIN_S, POLL_S, describe_unknown, has_routes_applied, is_stuck
from manor.deployment.published_routes import describe_routes, site_urls
from manor.deployment.release import DeployFailed
from manor.deployment.service_routing import wait_for_routing
from manor.deployment.services import schedule_of
from manor.deployment.target_ports import wait_for_targets
from manor.features import Feature, has_feature
from manor.http.client import Client, ClientError
from manor.model.health.port_warnings import port_warnings
from manor.model.ingress.route_options import RouteOptions
from manor.model.ingress.routes import Route, scheduled_routes
from manor.model.names import name_nodes
from manor.model.reports import NodeReport
from manor.model.responses import NodeInfo
from manor.model.schedule import found_at

SCHEDULED_WITHIN_S: Final = 3.0  # the queried node's schedule may be behind the leader's


@dataclass(slots=True)
class _Survey:
    """What the nodes report about some routes.

    `served`: routes, each with a port on which a node serves it. `causes`: (route, why not) -> nodes.
    """

    served: list[tuple[Route, str]] = field(default_factory=list)
    causes: dict[tuple[str, str], set[str]] = field(default_factory=lambda: defaultdict(set))
    restrictions: dict[str, set[str]] = field(default_factory=lambda: defaultdict(set))
    refused: set[tuple[str, str]] = field(default_factory=set)  # routes whose port an ingress cannot open
    rejected: set[str] = field(default_factory=set)  # services with a route that the scheduler refuses
    unprotected: set[str] = field(default_factory=set)  # nodes that may still serve a route without its protection
    too_old: set[str] = field(default_factory=set)
    with_listeners: set[str] = field(default_factory=set)  # the nodes that can list their instances' ports
    target_warnings: list[str] = field(default_factory=list)
    target_errors: list[str] = field(default_factory=list)
    patience_s: float = 0.0  # for what is still unconfirmed


def describe_served(
    agent: Client, routes: Sequence[Route], say: Callable[[str], None] = lambda _: None
) -> Iterator[str]:
    """Yield the ports and URLs that the nodes serve, and warnings about the others.

    Nodes apply routes while the instances start, so there is usually nothing to wait for.

    Ends with DeployFailed if no node can open a route's ports, or if it leads to a wrong port (`target_ports.py`).
    A firewall may close one on purpose, so that only warns. `say` announces a long wait.
    """
    if not routes:
        return
    try:
        survey = _wait_for_nodes(agent, routes)
    except ClientError as error:
        yield f"warning: {describe_unknown(error)}"
        return
    _check_targets(agent, routes, survey, say)
    yield from (f"warning: {text}" for text in _warnings(survey))
    if survey.too_old:
        yield f"note: {name_nodes(survey.too_old)} cannot confirm ports and domains; upgrade with `manor setup`"
    yield from describe_routes(
        [route for route in routes if any((route, port) in survey.served for port in route.ports)]
    )
    open_ports = {(route.domain, port) for route, port in survey.served}
    domains = list(dict.fromkeys(route.domain for route in routes if route.domain and "*" not in route.domain))
    for domain, url in zip(domains, site_urls(agent, domains), strict=True):
        if (domain, "443/tcp" if url.startswith("https:") else "80/tcp") in open_ports:
            yield url
    _require_open_ports(survey)


def check_served(agent: Client, role: str, warn: Callable[[str], None], daemons: Collection[str] | None = None) -> None:
    """Check the scheduled routes of a role, or of some of its daemons. Warns and raises like `describe_served`."""

    def is_wanted(service: str) -> bool:
        owner, _, daemon = service.partition("/")
        return owner == role and (daemons is None or daemon in daemons)

    try:
        schedule = schedule_of(agent.get("/v1/schedule"))
        routes = [route for route in scheduled_routes(schedule) if is_wanted(route.service)]
        survey = _wait_for_nodes(agent, routes) if routes else _Survey()
    except ClientError as error:
        warn(visible(describe_unknown(error)))
        return
    errors = found_at(schedule, "network", "errors")  # such as a port that another project has taken since
    if isinstance(errors, Mapping):
        for service in filter(is_wanted, errors):
            warn(visible(f"{service}: {errors[service]}"))
    _check_targets(agent, routes, survey, lambda text: warn(visible(text)))
    for text in _warnings(survey):
        warn(visible(text))
    _require_open_ports(survey)


def _check_targets(agent: Client, routes: Sequence[Route], survey: _Survey, say: Callable[[str], None]) -> None:
    """Note in `survey` the routes that lead to a closed port, and the nodes that do not reach their services."""
    if not routes:
        return
    try:
        behind = wait_for_routing(agent, {route.service for route in routes})
        closed = wait_for_targets(agent, routes, survey.with_listeners, say)
    except ClientError as error:
        survey.target_warnings.append(describe_unknown(error))
        return
    if behind:
        survey.target_warnings.append(f"the new instances may not be reachable through {name_nodes(behind)} yet")
    for target in closed:
        (survey.target_errors if target.is_error else survey.target_warnings).append(str(target))
        if target.is_everywhere:
            if any(route == target.route for route, _ in survey.served):  # some node has opened its port
                survey.refused.discard((target.route.service, str(target.route)))
            survey.served = [(route, port) for route, port in survey.served if route != target.route]


def _warnings(survey: _Survey) -> Iterator[str]:
    for (subject, cause), nodes in survey.causes.items():
        where = f" on {name_nodes(nodes)}" if nodes else ""
        yield f"{subject} is not served{where}: {cause}"
    for text, nodes in survey.restrictions.items():
        yield f"on {name_nodes(nodes)}, {text}"
    yield from survey.target_warnings


def _require_open_ports(survey: _Survey) -> None:
    if survey.target_errors:
        raise DeployFailed(visible(f"the release runs, but does not serve: {'. '.join(survey.target_errors)}"))
    if survey.unprotected:
        nodes = name_nodes(survey.unprotected, "has", "have")
        raise DeployFailed(
            f"the release runs, but {nodes} not applied its passwords and allow lists; see `manor status`"
        )
    if survey.rejected:  # another project may have taken it since the check before the deployment
        services = ", ".join(sorted(survey.rejected))
        raise DeployFailed(f"the release runs, but a port or domain of {services} was refused; see `manor status`")
    lost = sorted(survey.refused - {(route.service, str(route)) for route, _ in survey.served})
    if lost:
        listed = ", ".join(f"{route} of {service}" for service, route in lost)
        raise DeployFailed(f"the release runs, but no node serves {listed}; free the port, or publish another")


def _wait_for_nodes(agent: Client, routes: Sequence[Route]) -> _Survey:
    started_at = time.monotonic()
    while True:
        nodes = agent.get("/v1/nodes?brief=1", dict[str, NodeInfo])
        survey = _survey(routes, schedule_of(agent.get("/v1/schedule")), nodes)
        waited_s = time.monotonic() - started_at
        if waited_s >= survey.patience_s:
            return survey
        time.sleep(max(POLL_S, waited_s / 10))


def _survey(routes: Sequence[Route], schedule: object, nodes: Mapping[str, NodeInfo]) -> _Survey:
    survey = _Survey()
    scheduled = scheduled_routes(schedule)
    granted = {(route.service, str(route)): route for route in scheduled}
    reports = {name: node.report for name, node in nodes.items() if node.state == "alive" and _has_ingress(node.report)}
    current = {name for name, report in reports.items() if has_routes_applied(report, scheduled)}
    for name, node in nodes.items():
        if node.state == "alive" and node.report is not None and has_feature(node.report, Feature.LISTENERS):
            survey.with_listeners.add(name)
    for route in routes:
        subject = f"{route.service}: {route}"
        if (route.service, str(route)) not in granted:
            reason = found_at(schedule, "network", "errors", route.service)
            if reason:
                survey.rejected.add(route.service)
            survey.causes[subject, str(reason or "the schedule does not have it")] = set()
            survey.patience_s = max(survey.patience_s, SCHEDULED_WITHIN_S)
        elif not reports:
            survey.causes[subject, "no live node has the label that `ingress` in verwalter.yaml names"] = set()
        else:
            if (granted[route.service, str(route)].options or RouteOptions()) != (route.options or RouteOptions()):
                survey.patience_s = max(survey.patience_s, SCHEDULED_WITHIN_S)
            if route.is_protected:
                survey.unprotected.update(
                    name for name, report in reports.items() if name not in current or is_stuck(report)
                )
            for port in route.ports:
                causes = {
                    name: _cause(route, port, report, survey, is_current=name in current)
                    for name, report in reports.items()
                }
                for name, cause in causes.items():
                    if cause is not None:
                        survey.causes[subject, cause].add(name)
                if None in causes.values():
                    survey.served.append((route, port))
    survey.target_warnings += port_warnings(routes, reports, schedule)
    return survey


def _has_ingress(report: NodeReport | None) -> bool:
    return report is None or report.ingress is None or report.ingress.is_enabled


def _cause(route: Route, port: str, report: NodeReport | None, survey: _Survey, *, is_current: bool) -> str | None:
    """Return why a node does not serve a route on a port. Notes in `survey` if it cannot tell, or cannot yet."""
    if report is not None and report.ingress is None:
        survey.too_old.add(report.hostname)
        return None
    if report is not None and report.ingress is not None and is_current:
        for fault in report.ingress.faults:
            is_of_role = not fault.roles or route.role in fault.roles
            if is_of_role and fault.port in (None, port) and fault.domain in (None, route.domain):
                if fault.cannot_bind:
                    survey.refused.add((route.service, str(route)))
                return fault.text.removeprefix(f"{route.service}: ")
        if route.loopback:
            return None
        if report.network is not None and report.network.error is not None:
            return report.network.error
        if report.network is not None and port in report.network.checked_ports:
            closed = next((closed for closed in report.network.closed_ports if closed.port == port), None)
            if closed is None:
                return None
            if closed.open_to is None:
                return f"the firewall closes {port}: {closed.cause}; {closed.remedy}"
            text = f"{port} is open only to {closed.open_to}: {closed.cause}; for other clients, {closed.remedy}"
            survey.restrictions[text].add(report.hostname)
            return None
    survey.patience_s = CONFIRMED_WITHIN_S
    return f"no confirmation in {CONFIRMED_WITHIN_S:.0f} s; see `manor status`"
