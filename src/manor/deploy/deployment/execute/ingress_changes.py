"""Wait until the ingress of every running node has applied a change. The functions raise DeployFailed, ClientError."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import TypeVar

from manor.config.errors import visible
from manor.config.findings import warning_line
from manor.deploy.client.conditions.ingress import (
    CONFIRMED_WITHIN_S,
    Unconfirmed,
    certificates_served,
    forbidden_routes_closed,
    maintenance_applied,
    routes_withdrawn,
)
from manor.deploy.client.connection import Connection
from manor.deploy.client.snapshot import ClusterSnapshot
from manor.deploy.client.timeouts import FAST_POLL_S
from manor.deploy.client.wait import Outcome, to_stderr
from manor.deploy.deployment.release import DeployFailed
from manor.host.lithos_files.sandbox import SandboxConfig
from manor.http.client import Client, ClientError
from manor.model.ingress.routes import Route, sandbox_problem
from manor.model.names import name_nodes

T = TypeVar("T")


def wait_for_withdrawal(connection: Connection, warn: Callable[[str], None]) -> None:
    """Wait until no node serves a route that the schedule no longer has. It only warns if that is not observed."""
    try:
        behind = _wait(connection, routes_withdrawn)
    except ClientError as error:
        warn(visible(describe_unknown(error)))
        return
    if behind:
        warn(f"{name_nodes(behind)} may still serve removed ports and domains; see `manor status`")


def require_withdrawal(connection: Connection) -> None:
    """Wait for the withdrawal of routes whose services still run, and fail if it is not observed."""
    _require_applied(Unconfirmed(running=_wait(connection, routes_withdrawn), dead=[]))


def wait_for_maintenance(
    agent: Client, role: str, daemons: Collection[str], *, is_on: bool, page: str | None = None
) -> None:
    _require_applied(_wait(Connection(agent), partial(maintenance_applied, role, daemons, is_on, page=page)))


def wait_for_refusals(agent: Client, role: str, sandboxes: Mapping[str, SandboxConfig]) -> None:
    def forbids(node: str, route: Route) -> bool:
        return node in sandboxes and bool(sandbox_problem(route, sandboxes[node].allowances))

    _require_applied(_wait(Connection(agent), partial(forbidden_routes_closed, role, forbids)))


def wait_for_certificates(agent: Client) -> None:
    _require_applied(_wait(Connection(agent), certificates_served))


def describe_unknown(error: ClientError) -> str:
    return f"cannot tell whether the ports and domains are served: {error}; see `manor status`"


def _wait(connection: Connection, condition: Callable[[ClusterSnapshot], Outcome[T]]) -> T:
    return connection.reporting_to(to_stderr).wait(
        condition, within_s=math.inf, every_s=FAST_POLL_S, unknown_within_s=CONFIRMED_WITHIN_S
    )


def _require_applied(unconfirmed: Unconfirmed) -> None:
    if unconfirmed.dead:
        to_stderr(
            warning_line(f"{name_nodes(unconfirmed.dead, 'is', 'are')} dead, so the change is not confirmed there")
        )
    if unconfirmed.running:
        subject = name_nodes(unconfirmed.running, "has", "have")
        raise DeployFailed(f"the ingress on {subject} not applied the change yet; see `manor status`")
