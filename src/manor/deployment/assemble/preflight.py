"""Refuse before the build what the cluster would refuse after it, or could never run.

The Compose compiler checks the sandbox's allowances, ports, domains, secrets and external volumes. These checks are the
rest. Functions raise ManorError.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Collection, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Final

from manor.client.conditions.nodes import (
    has_majority,
    may_elect,
)
from manor.client.connection import Connection
from manor.compose.compiler import CompiledProject, explain_finding
from manor.compose.parser.model import Project
from manor.delivery.releases import read_release
from manor.deployment.assemble.from_images import read_declaration
from manor.deployment.assemble.placement_check import Obstacle, find_obstacle
from manor.deployment.assemble.replication_check import check_replication
from manor.deployment.assemble.route_check import check_routes
from manor.deployment.assemble.safeguard import require_known_options
from manor.deployment.assemble.sandbox_check import refuse_sandbox_errors, require_declarable
from manor.deployment.manifest import ProjectRole
from manor.deployment.queries import fetch_default_sandbox, fetch_role, fetch_roles
from manor.deployment.release import BuiltRelease, DeployFailed
from manor.deployment.services import manual_counts, schedule_of
from manor.http.client import Refused
from manor.lithos.validation.resolve import sandbox_findings
from manor.model.declaration import Daemon, Scaled
from manor.model.release import ReleaseSpec
from manor.model.responses import NodeOffer, RoleInfo, Status
from manor.model.rules.releases import declared_role

_COMPOSE_KEYS: Final = {"placement": ("deploy", "placement"), "resources": ("deploy", "resources", "reservations")}


def check_project(reads: Connection, project: Project, native: CompiledProject) -> list[str]:
    """Check a Compose project against the cluster, and return a line for each service that cannot be placed."""
    require_majority(reads)
    require_known_options(reads, native.spec.role or {})
    check_replication(
        reads, native.name, native.spec.role or {}, lambda name: str(project.at("volumes", name, "x-manor"))
    )
    present = fetch_role(reads, native.name)
    if present.is_in_roles_file:
        return []
    _check_default_sandbox(reads, project, native)
    hosts = {}
    for service, mounts in native.mounts.items():
        names = (volume.value.get("name") for volume in mounts.volumes.values() if volume.tag == "Volume")
        hosts[service] = {present.volumes[name] for name in names if name in present.volumes}
    return [
        f"{project.at('services', service, *_COMPOSE_KEYS[obstacle.option])}: {service}: {obstacle.text}"
        for service, obstacle in find_obstacles(reads, native.name, native.spec.role or {}, hosts)
    ]


def check_native_roles(reads: Connection, directory: Path, roles: Mapping[str, ProjectRole]) -> list[str]:
    """Check native roles against the cluster, and return a line for each daemon that cannot be placed."""
    require_majority(reads)
    present = fetch_roles(reads)
    drafts = [_draft(directory, name, role) for name, role in roles.items()]
    lines = []
    for draft in drafts:
        declaration = draft.spec.role
        if declaration is None:
            continue
        require_known_options(reads, declaration)
        check_replication(reads, draft.name, declaration, partial("{}: {}".format, draft.role.release))
        if require_declarable(reads, draft, present.get(draft.name, RoleInfo())):
            obstacles = find_obstacles(reads, draft.name, declaration, {})
            lines += [f"{draft.role.release}: {daemon}: {obstacle.text}" for daemon, obstacle in obstacles]
    check_routes(reads, drafts, present)
    return lines


def require_majority(reads: Connection) -> None:
    """Raise DeployFailed, naming the missing nodes, if too few are left to elect a leader."""
    status: Status = reads.get("/v1/status", Status)
    if not may_elect(status):
        reads.wait(has_majority, within_s=math.inf, error=_refusal, needs_leader=False)


def _refusal(cause: str) -> DeployFailed:
    return DeployFailed(f"nothing was deployed: {cause}")


def require_right_to_deploy(reads: Connection, role: str) -> None:
    """Raise NotAuthorised unless the token may deploy the role. It requests a route that only deployers may read."""
    with contextlib.suppress(Refused):  # an older node lacks the route
        reads.get(f"/v1/delivery/base/{role}")


def _draft(directory: Path, name: str, role: ProjectRole) -> BuiltRelease:
    """Return the release with nothing but its `role:` section. A file inside an image is known only after the build."""
    declaration = None
    if role.release is not None and ".vagga" not in Path(role.release).parts:
        file = directory / role.release
        if file.exists() and isinstance(read_release(file, "").get("role"), dict):
            declaration = read_declaration(file)
    return BuiltRelease(name, role, directory, "", ReleaseSpec(role=declaration))


def _check_default_sandbox(reads: Connection, project: Project, native: CompiledProject) -> None:
    default = fetch_default_sandbox(reads)
    if native.name in default.own_sandboxes or (sandbox := default.parse_config()) is None:
        return
    errors = [
        explain_finding(project, service, finding)
        for service, config in native.configs.items()
        for finding in sandbox_findings(config, sandbox)
    ]
    refuse_sandbox_errors(native.name, errors)


def find_obstacles(
    reads: Connection, role: str, declaration: Any, volume_hosts: Mapping[str, Collection[str]], *, spare: int = 0
) -> Iterator[tuple[str, Obstacle]]:
    """Yield each daemon whose instances can never all be placed, with the reason.

    With `spare`, yield instead those that fit, but leave no room for so many more.
    """
    if not any(daemon and daemon.keys() & _COMPOSE_KEYS for daemon in (declaration.get("daemons") or {}).values()):
        return
    try:
        nodes = reads.get("/v1/placement", dict[str, NodeOffer])
        overrides = manual_counts(schedule_of(reads.get("/v1/schedule")), role)
    except Refused as error:
        if error.status not in (404, 503):  # an older leader, a custom scheduler, or an election
            raise
        return
    unplaced = fetch_role(reads, role).unplaced
    for name, daemon in declared_role(declaration, (), ()).daemons.items():
        if name in unplaced:  # as after the loss of a node, which must not keep a fix from the other services
            continue
        count = _least_count(daemon, overrides[name].count if name in overrides else None)
        hosts = volume_hosts.get(name, ())
        obstacle = find_obstacle(daemon, count, nodes, hosts)
        if spare:
            is_placed = count > 0 and obstacle is None
            obstacle = find_obstacle(daemon, count + spare, nodes, hosts) if is_placed else None
        if obstacle is not None:
            yield name, obstacle


def _least_count(daemon: Daemon, manual: int | None) -> int:
    """Return the fewest instances that a daemon needs: 0 if it runs on each node."""
    declared = daemon.instances.autoscale.min if isinstance(daemon.instances, Scaled) else daemon.instances
    if not isinstance(declared, int):
        return 0
    return declared if manual is None else manual
