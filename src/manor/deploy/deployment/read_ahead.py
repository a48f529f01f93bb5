"""Request together what the steps of a deployment would read one by one. They also work without this."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from manor.deploy.client.connection import Connection
from manor.deploy.deployment.queries import base_path, fetch_roles, origins_path
from manor.model.responses import NodeInfo

_CLUSTER: Final = ("/v1/roles", "/v1/default-sandbox", "/v1/nodes?brief=1", "/v1/schedule", "/v1/status")
_REPORTS_MAX: Final = 10  # more are a larger response than a round trip is worth


def read_cluster_ahead(connection: Connection) -> None:
    """Read what every deployment needs. Raises OtherProtocol."""
    connection.read_ahead(*_CLUSTER)
    connection.check_protocol()


def read_projects_ahead(connection: Connection, projects: Iterable[str]) -> None:
    """Read that again unless it is recent, and the running releases of these projects. Raises ClientError."""
    read_cluster_ahead(connection)
    roles = fetch_roles(connection)
    paths = []
    for project in projects:
        paths += [base_path(project, roles[project].destination if project in roles else None), origins_path(project)]
    is_small = len(connection.get("/v1/nodes?brief=1", dict[str, NodeInfo])) <= _REPORTS_MAX
    connection.read_ahead(*paths, *(["/v1/nodes"] if is_small else []))
