"""The release that `manor run` deploys for a project that is not deployed.

It has all services, so the scheduler places the volumes as the deployment will need them, but it starts only
dependencies. It never counts as having served: the deployment that follows is a first one.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection
from typing import Any, Final

from manor.compose.orphans import SETUP_KEY
from manor.config.errors import ManorError
from manor.deployment.scaling import POLL_S, SETTLES_WITHIN_S, is_stuck
from manor.deployment.services import ClusterView, role_state
from manor.deployment.stored_release import fetch_release
from manor.http.client import Client
from manor.volumes.pin import State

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
    progressed_at = time.monotonic()
    shown = set[str | None]([None])
    while True:
        view = ClusterView.fetch(agent)
        state = role_state(view.schedule, project)
        if project in view.projects and state is not None and version in (None, state.version):
            if state.preparing_ts is None:
                return
            role = view.project(project)
            if any(job.running for job in role.jobs.values()):
                progressed_at = time.monotonic()
            if role.waits_for not in shown:
                shown.add(role.waits_for)
                say(f"waiting for {role.waits_for}")
            _require_progress(view, project, has_retried=state.preparing_tries > 1)
        if time.monotonic() - progressed_at > SETTLES_WITHIN_S:
            raise ManorError(f"the dependencies did not start within {SETTLES_WITHIN_S:g} s; see `manor status`")
        time.sleep(POLL_S)


def _require_progress(view: ClusterView, project: str, *, has_retried: bool) -> None:
    for name, service in view.services(project).items():
        last = service.job.last if service.job and not service.job.running else None
        if has_retried and last is not None and last.status != "done":
            raise ManorError(f"{name} has failed; see `manor logs {project}/{name}`, or add --no-deps")
        if is_stuck(service, 0):
            raise ManorError(f"{name} is failing: {service.error}; see `manor logs {project}/{name}`, or add --no-deps")


def wait_for_pins(agent: Client, project: str, volumes: Collection[str]) -> ClusterView:
    """Wait until a majority has stored the node of each volume. Raises ManorError."""
    deadline = time.monotonic() + _PINNED_WITHIN_S
    while True:
        view = ClusterView.fetch(agent)
        pins = {volume: view.volume_pin(project, volume) for volume in volumes}
        unpinned = [volume for volume, pin in pins.items() if pin is None or pin.state is State.CHOSEN]
        if not unpinned:
            return view
        if time.monotonic() > deadline:
            raise ManorError(f"the volume `{unpinned[0]}` has got no node; see `manor volumes` and `manor status`")
        time.sleep(POLL_S)
