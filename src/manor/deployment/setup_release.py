"""The release that `manor run` deploys for a project that is not deployed.

It has all services, so the scheduler places the volumes as the deployment will need them, but it starts only
dependencies. It never counts as having served: the deployment that follows is a first one.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial
from typing import Any, Final

from manor.client.conditions.runs import setup_finished, volumes_pinned
from manor.client.conditions.services import SETTLES_WITHIN_S
from manor.client.connection import Connection
from manor.compose.orphans import SETUP_KEY
from manor.deployment.services import ClusterView
from manor.deployment.stored_release import fetch_release
from manor.http.client import Client

_PINNED_WITHIN_S: Final = 60.0


def started_services(agent: Client, view: ClusterView, project: str) -> list[str]:
    """Return the services that earlier runs have started. As under Docker, they keep running."""
    if not view.is_setup_only(project):
        return []
    release = fetch_release(agent, project, view.project(project).version)
    return [name for name in release.setup_services or () if name in release.daemons]


def restrict_release(release: dict[str, Any], started: Collection[str]) -> None:
    """Change a Compose project's release so that only these services and their `before-deploy` commands run."""
    role = release["role"]
    release[SETUP_KEY] = sorted(started)
    for name, daemon in role["daemons"].items():
        if name not in started:
            is_global = "per-node" in daemon.get("instances", ())  # its volumes must not be pinned
            daemon["instances"] = {"per-node": "0"} if is_global else "0"
            for option in ("publish", "domains", "routes"):
                daemon.pop(option, None)
    jobs = {*started, *(f"{name}-before-deploy" for name in started)}
    for name, command in role["commands"].items():
        for option in ("schedule", "timezone", *(() if name in jobs else ("before-deploy", "after"))):
            command.pop(option, None)
    role["update"]["steps"] = [step for step in role["update"].get("steps", ()) if step.get("run") in jobs]
    running = [daemon for name, daemon in release["daemons"].items() if name in started]
    in_use = {volume for daemon in running for volume in daemon.get("named_volumes", ())}
    role["backups"] = {volume: backup for volume, backup in role.get("backups", {}).items() if volume in in_use}


def wait_for_jobs(agent: Client, project: str, version: str | None, say: Callable[[str], None]) -> None:
    """Wait until the release is in force, and the jobs that it starts with have succeeded. Raises ManorError."""
    Connection(agent, say).wait(partial(setup_finished, project, version), within_s=SETTLES_WITHIN_S)


def wait_for_pins(agent: Client, project: str, volumes: Collection[str]) -> ClusterView:
    """Wait until a majority has stored the node of each volume. Raises ManorError."""
    return Connection(agent).wait(partial(volumes_pinned, project, volumes), within_s=_PINNED_WITHIN_S)
