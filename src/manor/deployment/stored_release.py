"""Fetch a release that the cluster stores."""

from __future__ import annotations

from typing import Any

from manor.client.connection import Connection
from manor.http.client import Client, Refused
from manor.model.views.compose import ProjectRelease


def fetch_release(agent: Client | Connection, project: str, version: str | None) -> ProjectRelease:
    """Return a stored release, or an empty one if the node does not have it."""
    return ProjectRelease.read(fetch_release_file(agent, project, version))


def fetch_release_file(agent: Client | Connection, project: str, version: str | None) -> dict[str, Any]:
    """Return a stored release as a dictionary, with the keys that this version of manor does not know."""
    if version is None:
        return {}
    try:
        return dict(agent.get(f"/v1/delivery/base/{project}/{version}")["release"])
    except Refused as error:
        if error.status != 404:
            raise
        return {}
