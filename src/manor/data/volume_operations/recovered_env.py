"""Bring a project's stored variables back with its data, on a cluster that has never had them.

A quiet copy does not get them, because staging must not have production's secrets.
"""

from __future__ import annotations

from collections.abc import Sequence

from manor.config.errors import visible
from manor.data.backup.history import THIS_CLUSTER, format_time
from manor.data.backup.model import END_OF_TIME_MS, choose_snapshot
from manor.data.backup.protocol import ListEnvBackups, ReadEnvBackup, ReadStatus
from manor.data.volume_operations.backup_nodes import BackupNodes
from manor.deploy.deployment.stored_env import edit_env, fetch_env
from manor.http.agent_clock import cluster_time
from manor.model.stored_env import EnvBackup, edit_towards


def recover_env(nodes: BackupNodes, project: str, *, from_cluster: str | None, at: int | None, dry_run: bool) -> str:
    """Store the variables from the repository, and return a line about that; nothing if there is nothing to do.

    Raises ManorError.
    """
    connection = nodes.transfer.connection
    if from_cluster == THIS_CLUSTER or nodes.transfer.schedule().role(project).is_deployed:
        return ""
    node = nodes.nearest()
    # A cluster without an id has no repository.
    listed = nodes.call(node, ListEnvBackups()).env_backups if nodes.call(node, ReadStatus()).id else []
    backups = [backup for backup in listed if backup.project == project]
    if not backups:
        return ""
    # Removed variables leave tombstones, so what an operator has deleted here does not come back.
    present = fetch_env(connection, project)
    if present.entries:
        return ""
    cluster = from_cluster or _cluster_of_data(nodes, project, backups, at)
    backup = choose_env_backup(backups, cluster, at)
    if backup is None:
        remedy = f"choose one with `manor env restore -p {project}`"
        nodes.transfer.warn(f"the variables of {project} have backups, but none is known to match its data", remedy)
        return ""
    saved = nodes.call(node, ReadEnvBackup(backup.id)).env
    if not dry_run:
        edit_env(connection, project, edit_towards(present, saved.files))
    outcome = "would be restored" if dry_run else "restored"
    return visible(f"{project}: {', '.join(saved.files)} {outcome} as of {format_time(backup.revision)}")


def choose_env_backup(backups: Sequence[EnvBackup], cluster: str, at: int | None) -> EnvBackup | None:
    """Return a cluster's last backup up to a moment, or its first if it stored its variables later.

    `backups` are oldest first, and `cluster` may be the short form of an id.
    """
    own = [backup for backup in backups if cluster in (backup.cluster, backup.cluster[:8])]
    earlier = [backup for backup in own if at is None or backup.revision <= at]
    return earlier[-1] if earlier else next(iter(own), None)


def _cluster_of_data(nodes: BackupNodes, project: str, backups: Sequence[EnvBackup], at: int | None) -> str:
    """Return the cluster whose data a restore takes, or without any data the only one with variables, or nothing."""
    listing = nodes.list_all(project)
    own = [snapshot for snapshot in listing.snapshots if snapshot.volume.partition("/")[0] == project]
    snapshot = choose_snapshot(own, listing.id, at or END_OF_TIME_MS, int(cluster_time() * 1000))
    if snapshot is not None:
        return snapshot.cluster
    clusters = {backup.cluster for backup in backups}
    return clusters.pop() if len(clusters) == 1 else ""
