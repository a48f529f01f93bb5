"""The release that `manor run` deploys for a project that is not deployed.

It has all services, so the scheduler places the volumes as the deployment will need them, but it starts only
dependencies. It never counts as having served: the deployment that follows is a first one.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import Any

from msgspec.structs import replace

from manor.deploy.client.conditions.runs import SetupFinished, volumes_pinned
from manor.deploy.client.connection import Connection
from manor.deploy.client.snapshot import ClusterView
from manor.deploy.client.timeouts import SETTLES_WITHIN_S
from manor.deploy.deployment.queries import fetch_release
from manor.http.client import Client
from manor.model.limits import RESTART_WITHIN_S
from manor.model.release import ReleaseSpec


def started_services(agent: Client, view: ClusterView, project: str) -> list[str]:
    """Return the services that earlier runs have started. As under Docker, they keep running."""
    if not view.is_setup_only(project):
        return []
    release = fetch_release(agent, project, view.project(project).version)
    return [name for name in release.setup_services or () if name in release.daemons]


def restrict_release(release: ReleaseSpec, started: Collection[str]) -> ReleaseSpec:
    """Return a Compose project's release in which only these services and their `before-deploy` commands run."""
    daemons = {
        name: options if name in started else _idle(options) for name, options in release.declared("daemons").items()
    }
    jobs = {*started, *(f"{name}-before-deploy" for name in started)}
    commands = {
        name: _without(options, "schedule", "timezone", *(() if name in jobs else ("before-deploy", "after")))
        for name, options in release.declared("commands").items()
    }
    update = release.update_options
    steps = [step for step in update.get("steps", ()) if step.get("run") in jobs]
    in_use = {volume for name, daemon in release.daemons.items() if name in started for volume in daemon.named_volumes}
    backups = {volume: backup for volume, backup in release.declared("backups").items() if volume in in_use}
    release = release.with_role(daemons=daemons, commands=commands, update={**update, "steps": steps}, backups=backups)
    return replace(release, setup_services=sorted(started))


def _idle(daemon: Mapping[str, Any]) -> dict[str, Any]:
    """Return a daemon's options without instances and routes."""
    is_global = "per-node" in daemon.get("instances", ())  # its volumes must not be pinned
    return _without(daemon, "publish", "domains", "routes") | {"instances": {"per-node": "0"} if is_global else "0"}


def _without(options: Mapping[str, Any], *names: str) -> dict[str, Any]:
    return {name: value for name, value in options.items() if name not in names}


def wait_for_jobs(agent: Client, project: str, version: str | None, say: Callable[[str], None]) -> None:
    """Wait until the release is in force, and the jobs that it starts with have succeeded. Raises ManorError."""
    Connection(agent, say).wait(SetupFinished(project, version), within_s=SETTLES_WITHIN_S)


def wait_for_pins(agent: Client, project: str, volumes: Collection[str]) -> ClusterView:
    """Wait until a majority has stored the node of each volume. Raises ManorError."""
    return Connection(agent).wait(partial(volumes_pinned, project, volumes), within_s=RESTART_WITHIN_S)
