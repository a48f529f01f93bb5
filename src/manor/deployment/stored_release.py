"""Fetch the roles of a cluster, and the releases that it stores."""

from __future__ import annotations

from typing import Any

from manor.client.connection import Connection
from manor.http.client import Client, Refused
from manor.model.documents import convert_leniently
from manor.model.release import ReleaseSpec
from manor.model.responses import RoleInfo


def fetch_roles(agent: Client | Connection) -> dict[str, RoleInfo]:
    return {name: convert_leniently(role or {}, RoleInfo) for name, role in agent.get("/v1/roles").items()}


def fetch_role(agent: Client | Connection, name: str) -> RoleInfo:
    """Return a role, or an empty one if the cluster does not list it."""
    return convert_leniently(agent.get("/v1/roles").get(name) or {}, RoleInfo)


def fetch_release(agent: Client | Connection, project: str, version: str | None) -> ReleaseSpec:
    """Return a stored release, or an empty one if the node does not have it."""
    return ReleaseSpec.read(fetch_release_file(agent, project, version))


def fetch_release_file(agent: Client | Connection, project: str, version: str | None) -> dict[str, Any]:
    """Return the document of a stored release, which is empty if the node does not have it."""
    if version is None:
        return {}
    try:
        return dict(agent.get(f"/v1/delivery/base/{project}/{version}")["release"])
    except Refused as error:
        if error.status != 404:
            raise
        return {}
