"""Fetch what a cluster knows of its projects: roles, stored releases and the default sandbox."""

from __future__ import annotations

from typing import Final, TypeVar

from manor.deploy.client.connection import Connection
from manor.host.lithos_files.default_sandbox import DefaultSandbox
from manor.http.client import Client, Refused
from manor.model.documents import convert_leniently
from manor.model.origin import Origin
from manor.model.release import ReleaseBase, ReleaseSpec
from manor.model.responses import RoleInfo

_T = TypeVar("_T")
_RoleDocuments = dict[str, dict[str, object] | None]


def fetch_roles(agent: Client | Connection) -> dict[str, RoleInfo]:
    """Return all roles. A custom scheduler may have written anything, so they are read leniently."""
    roles = agent.get("/v1/roles", _RoleDocuments)
    return {name: convert_leniently(role or {}, RoleInfo) for name, role in roles.items()}


def fetch_role(agent: Client | Connection, name: str) -> RoleInfo:
    """Return a role, or an empty one if the cluster does not list it."""
    return convert_leniently(agent.get("/v1/roles", _RoleDocuments).get(name) or {}, RoleInfo)


def fetch_release(agent: Client | Connection, project: str, version: str | None) -> ReleaseSpec:
    """Return a stored release, or an empty one if the node does not have it."""
    if version is None:
        return ReleaseSpec()
    try:
        return ReleaseSpec.read(fetch_base(agent, project, version).release)
    except Refused as error:
        if error.status != 404:
            raise
        return ReleaseSpec()


def fetch_base(agent: Client | Connection, project: str, version: str | None = None) -> ReleaseBase:
    """Return what a release is built on. A connection shares the response with `fetch_release`."""
    return agent.get(base_path(project, version), ReleaseBase)


def base_path(project: str, version: str | None) -> str:
    return f"/v1/delivery/base/{project}" + (f"/{version}" if version else "")


def origins_path(project: str) -> str:
    return f"/v1/releases/{project}"


def fetch_origins(agent: Client | Connection, role: str) -> dict[str, Origin | None]:
    """Return where each version came from."""
    return agent.get(origins_path(role), dict[str, Origin | None])


ENABLE: Final = "manor setup --default-sandbox"


def fetch_default_sandbox(agent: Client | Connection) -> DefaultSandbox:
    return agent.get("/v1/default-sandbox", DefaultSandbox)


def fetch_if_known(agent: Client | Connection, path: str, into: type[_T]) -> _T | None:
    """Return a response, or None if the node lacks the route, as one without lithos does."""
    try:
        return agent.get(path, into)
    except Refused as error:
        if error.status != 404:
            raise
        return None
