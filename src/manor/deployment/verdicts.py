"""Read the history of a role's releases, and report or await the verdict on a new one."""

from __future__ import annotations

from manor.http.client import Client, Refused
from manor.verwalter.projects.releases import ReleaseInfo


def fetch_releases(agent: Client, role: str) -> list[ReleaseInfo] | None:
    """None if the role is unknown, or the node is too old to keep a history."""
    try:
        releases: list[ReleaseInfo] = agent.get(f"/v1/releases/{role}/history", list[ReleaseInfo])
    except Refused as error:
        if error.status != 404:
            raise
        return None
    return releases
