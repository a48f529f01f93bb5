"""After a change, list the ports and URLs that the nodes serve, and say why they do not serve the others."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterator, Sequence

from manor.config.errors import visible
from manor.config.findings import warning_line
from manor.deploy.client.conditions.routes import RouteReport, RoutesServed
from manor.deploy.client.connection import Connection
from manor.deploy.client.snapshot import fetch_schedule
from manor.deploy.client.timeouts import FAST_POLL_S
from manor.deploy.deployment.queries import fetch_if_known
from manor.deploy.deployment.release import DeployFailed
from manor.deploy.deployment.routes import describe_routes
from manor.model.ingress.assets import UnservedAsset
from manor.model.ingress.routes import Route


def describe_served(
    connection: Connection, routes: Sequence[Route], say: Callable[[str], None] = lambda _: None
) -> Iterator[str]:
    """Yield the ports and URLs that the nodes serve, and warnings. Ends with DeployFailed if a route is not served."""
    report = _observe(connection.reporting_to(say), routes)
    yield from map(warning_line, report.warnings)
    yield from describe_routes(report.served)
    yield from dict.fromkeys(report.urls)
    _require_served(report)


def check_served(
    connection: Connection, role: str, warn: Callable[[str], None], daemons: Collection[str] | None = None
) -> None:
    """Check the scheduled routes of a role, or of some of its daemons. Warns and raises like `describe_served`."""

    def is_wanted(service: str) -> bool:
        owner, _, daemon = service.partition("/")
        return owner == role and (daemons is None or daemon in daemons)

    connection = connection.reporting_to(warn)
    schedule = fetch_schedule(connection)
    errors = schedule.network.errors  # such as a port that another project has taken since
    for service in filter(is_wanted, errors):
        warn(visible(f"{service}: {errors[service]}"))
    report = _observe(connection, [route for route in schedule.routes if is_wanted(route.service)])
    for text in report.warnings:
        warn(visible(text))
    _require_served(report)


def check_assets_served(connection: Connection, role: str, warn: Callable[[str], None]) -> None:
    """Raise DeployFailed if a service lacks its assets at the URL path of its setting, and warn if it may."""
    unserved = fetch_if_known(connection, f"/v1/delivery/assets/{role}", list[UnservedAsset]) or []
    for asset in unserved:
        if not asset.is_certain:
            warn(_describe_unserved(role, asset))
    if wrong := [asset for asset in unserved if asset.is_certain]:
        raise DeployFailed("\n".join(_describe_unserved(role, asset) for asset in wrong))


def _describe_unserved(role: str, asset: UnservedAsset) -> str:
    if asset.status is None:
        cause = f"none of its routes covers {asset.path}"
    else:
        response = {0: "nothing", 200: "a page"}.get(asset.status, asset.status)
        cause = f"it answers {asset.path} with {response}"
    effect = f"open pages {'will' if asset.is_certain else 'may'} lose its assets"
    remedy = "in `assets`, name a directory and the path at which the server offers it without a login"
    return visible(f"{role}/{asset.daemon} runs, but {effect}: {cause}; {remedy}")


def _observe(connection: Connection, routes: Sequence[Route]) -> RouteReport:
    if not routes:
        return RouteReport()
    return connection.wait(RoutesServed(routes), within_s=math.inf, every_s=FAST_POLL_S)


def _require_served(report: RouteReport) -> None:
    if report.failures:
        raise DeployFailed("\n".join(map(visible, report.failures)))
