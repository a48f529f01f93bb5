"""Refuse before the build what the cluster would refuse after it, or could never run.

Compose and native projects share these checks. Functions raise ManorError.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from manor.config.findings import Finding, Severity
from manor.deploy.client.connection import Connection
from manor.deploy.client.snapshot import fetch_schedule_or_empty
from manor.deploy.deployment.options import ChangeOptions
from manor.deploy.deployment.queries import fetch_base, fetch_role
from manor.deploy.deployment.release import DeployFailed
from manor.http.client import Refused
from manor.model.declaration import Daemon, Scaled
from manor.model.names import name_nodes
from manor.model.release import ReleaseSpec
from manor.model.responses import NodeOffer, Status
from manor.model.rules.releases import declared_role
from manor.model.views.services import manual_counts

if TYPE_CHECKING:
    from manor.deploy.deployment.assemble.placement_check import Obstacle

COMPOSE_KEYS: Final = {"placement": ("deploy", "placement"), "resources": ("deploy", "resources", "reservations")}


def check_declaration(
    connection: Connection, role: str, release: ReleaseSpec, places: Mapping[str, object]
) -> Iterator[Finding]:
    """Check a `role:` section against the nodes' storage. `places` says where each volume is declared."""
    if release.role and release.declared("volumes"):
        from manor.deploy.deployment.assemble.replication_check import find_storage_problem

        if problem := find_storage_problem(connection, role, release.role):
            volume, text = problem
            yield Finding(Severity.ERROR, text, places[volume])


def judge_unplaceable(lines: Sequence[str], options: ChangeOptions) -> list[Finding]:
    """Refuse services that cannot be placed, except in a dry run, or with `--no-follow`: a node may join soon."""
    if lines and not (options.no_follow or options.dry_run):
        return [Finding(Severity.ERROR, "\n".join(lines) + " (--no-follow deploys it anyway)")]
    return [Finding(Severity.WARNING, line) for line in lines]


def require_majority(connection: Connection) -> None:
    """Raise DeployFailed, naming the missing nodes, if too few are left to elect a leader."""
    status = connection.get("/v1/status", Status)
    if status.leader is not None:
        return
    from manor.deploy.client.conditions.nodes import has_majority, may_elect

    if not may_elect(status):
        connection.wait(has_majority, within_s=math.inf, error=_refusal, needs_leader=False)


def _refusal(cause: str) -> DeployFailed:
    return DeployFailed(f"nothing was deployed: {cause}")


def require_right_to_deploy(connection: Connection, role: str) -> None:
    """Raise NotAuthorised unless the token may deploy the role. It requests a route that only deployers may read."""
    # Any other refusal says nothing about the token.
    with contextlib.suppress(Refused):
        fetch_base(connection, role)


def find_obstacles(
    connection: Connection, role: str, declaration: Any, volume_hosts: Mapping[str, Collection[str]], *, spare: int = 0
) -> Iterator[tuple[str, Obstacle]]:
    """Yield each daemon whose instances do not all fit on the live nodes, with the reason.

    With `spare`, yield instead those that can run, but leave no room for so many more.
    """
    if not any(daemon and daemon.keys() & COMPOSE_KEYS for daemon in (declaration.get("daemons") or {}).values()):
        return
    from manor.deploy.deployment.assemble.placement_check import find_obstacle

    try:
        nodes = connection.get("/v1/placement", dict[str, NodeOffer])
        overrides = manual_counts(fetch_schedule_or_empty(connection), role)
    except Refused as error:
        # A custom scheduler has no such route, and during an election nobody responds.
        if error.status not in (404, 503):
            raise
        return
    live = {host: node for host, node in nodes.items() if not node.is_dead}
    dead = f", or start {name_nodes(nodes.keys() - live.keys())}" if len(live) < len(nodes) else ""
    # Those that lack room already, as after the loss of a node, must not hold up a fix.
    unplaced = () if spare else fetch_role(connection, role).unplaced
    for name, daemon in declared_role(declaration, (), ()).daemons.items():
        count = _least_count(daemon, overrides[name].count if name in overrides else None)
        hosts = volume_hosts.get(name, ())
        if not count or name in unplaced or (spare and find_obstacle(daemon, 1, live, hosts)):
            continue
        if (obstacle := find_obstacle(daemon, count + spare, live, hosts)) is not None:
            yield name, obstacle._replace(text=obstacle.text + dead)


def _least_count(daemon: Daemon, manual: int | None) -> int:
    """Return the fewest instances that a daemon needs: 0 if it runs on each node."""
    declared = daemon.instances.autoscale.min if isinstance(daemon.instances, Scaled) else daemon.instances
    if not isinstance(declared, int):
        return 0
    return declared if manual is None else manual
