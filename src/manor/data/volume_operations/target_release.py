"""The release that a project gets together with other data: in a rollback with data, and when that is undone."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Self

from msgspec.structs import replace

from manor.config.errors import ManorError
from manor.deploy.client.connection import Connection
from manor.deploy.deployment.plan.planner import daemon_setups
from manor.deploy.deployment.queries import fetch_release, fetch_role
from manor.model.project_section import MountRecord
from manor.model.role_state import Setup
from manor.model.volumes.operation import Operation, ReleaseSwitch


@dataclass(frozen=True, slots=True, kw_only=True)
class TargetRelease:
    switch: ReleaseSwitch
    # The nodes prepare the data for these. They are None if roles.yaml declares them, so that only the leader knows.
    daemons: dict[str, Setup] | None
    mounts: list[MountRecord]
    # These are the names of the volumes that its services mount, or None if roles.yaml may add others.
    volumes: tuple[str, ...] | None

    @classmethod
    def fetch(cls, connection: Connection, role: str, version: str) -> Self:
        """Raises ManorError if the cluster can no longer start that release."""
        info = fetch_role(connection, role)
        if info.destination is None:
            raise ManorError(f"`{role}` is not deployed, so its release cannot change; run `manor deploy` first")
        if version not in info.versions:
            remedy = "deploy that code again, and use `manor backup restore --at`"
            raise ManorError(f"{role}: the nodes no longer keep the release {version}; {remedy}")
        release = fetch_release(connection, role, version)
        declares_itself = info.declared_by == "release"
        mounted = {volume for mounts in release.service_mounts.values() for volume in mounts.volumes}
        return cls(
            switch=ReleaseSwitch(role=role, version=version, replaces=info.destination),
            daemons=daemon_setups(release) if declares_itself else None,
            mounts=[record for record in release.mounts if record.volume],
            volumes=tuple(sorted(mounted)) if declares_itself else None,
        )

    def attach_to(self, operation: Operation, action: str) -> Operation:
        """Return an operation that also switches to this release. `action` begins its reason."""
        version = self.switch.version
        releases = dict.fromkeys(operation.volumes, version)
        return replace(operation, reason=f"{action} to {version} with its data", switch=self.switch, releases=releases)
