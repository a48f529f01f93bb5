"""Notice a deployment that would start a running one-time command over, where Docker would leave it alone.

manor replaces a container to give it edited mounts. Docker shows the edit to the one that runs.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from manor.config.findings import Finding, Severity
from manor.deploy.client.connection import Connection
from manor.deploy.compose.parser.model import Diagnostics
from manor.deploy.compose.process import restart_policy
from manor.deploy.compose.service import Service
from manor.deploy.deployment.plan.requests import Change


def check_interrupted_commands(connection: Connection, changes: Sequence[Change]) -> Iterator[Finding]:
    for change in changes:
        project = change.state.name
        for name in _commands_with_new_files(change):
            status = connection.view().services(project).get(name)
            if status is not None and any(one.is_up and not one.exited for one in status.instances):
                cause = f'`{name}` has `restart: "no"` and still runs, but its edited files would start it over'
                wait = f"`manor wait {project}/{name}`"
                remedy = f"let it end with {wait}; if it may run twice, write `restart: on-failure`"
                yield Finding(Severity.HAZARD, cause, project, remedy)


def _commands_with_new_files(change: Change) -> Iterator[str]:
    """Yield the services that must never restart, open no port, and get a new image for the same container."""
    project = None if change.built is None else change.built.compose
    if project is None or change.wanted.release is None:
        return
    for name, record in change.wanted.release.daemons.items():
        old = change.state.release.daemons.get(name)
        if old is None or old.image == record.image or old.container_digest != record.container_digest:
            continue
        if name in project.spec.services and not change.state.listening.get(name):
            policy = restart_policy(Service(name, project, Diagnostics()))
            if policy is not None and policy.condition == "no":
                yield name
