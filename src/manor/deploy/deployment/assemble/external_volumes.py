"""Read from a release which volumes are `external`, so that `manor down -v` keeps them without the Compose file."""

from __future__ import annotations

from manor.deploy.deployment.queries import fetch_release
from manor.http.client import Client
from manor.model.schedule_parts import RolePart


def fetch_external_volumes(agent: Client, name: str, role: RolePart) -> list[str]:
    """Return the external volumes of the serving release, or of a removed project's newest.

    A release stored by 1.0.0 or earlier may record none.
    """
    version = role.version or next(iter(role.versions), None)
    return fetch_release(agent, name, version).external_volumes
