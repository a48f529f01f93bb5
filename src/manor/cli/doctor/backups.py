"""Name the volumes that have no backup."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from manor.backup.protocol import Request
from manor.cli.doctor.finding import Finding, Verdict
from manor.config.errors import ManorError
from manor.provision.clusters import Cluster
from manor.provision.remote import Remote
from manor.volume_operations.access import VolumeAccess
from manor.volume_operations.backup_nodes import BackupNodes


def check_backups(cluster: Cluster, remotes: Sequence[Remote]) -> Iterator[Finding]:
    if {host.login for host in cluster.file.hosts}.isdisjoint(remote.login for remote in remotes):
        return  # machines that are not nodes yet
    try:
        nodes = BackupNodes(VolumeAccess(cluster, cluster.any_agent(), lambda _: None))
        inventory, excluded = nodes.inventory(), nodes.transfer.schedule().excluded_volumes
    except ManorError:
        return  # `check_problems` reports it
    volumes = [volume for volume in inventory.volumes.values() if not volume.backups and volume.name not in excluded]
    unpinned = sorted(volume.name for volume in volumes if volume.node is None and volume.users)
    if unpinned:
        remedy = "a volume that exists on each node is not backed up; `x-manor: { backup: false }` accepts that"
        yield Finding("backups", Verdict.WARNING, f"none of {', '.join(unpinned)}; {remedy}")
    for node in sorted(inventory.live_nodes & {volume.node for volume in volumes}):
        try:
            response = nodes.call(node, Request(operation="status"))
        except ManorError as error:
            yield Finding(f"{node}: backups", Verdict.WARNING, f"unknown: {error}")
            continue
        statuses = response.status.volumes if response.id else {}  # they outlive `manor backup disable`
        saved = {key for key, status in statuses.items() if status.last_good is not None}
        if response.id:  # a node's status lacks the backups from before a volume moved there
            saved |= {volume.name for volume in volumes if volume.off_site is not None}
        lacking = sorted({volume.name for volume in volumes if volume.node == node} - saved)
        if lacking:
            enable = "" if response.id else "`manor backup enable REPOSITORY` once, then "
            remedy = f"run {enable}`manor backup now`"
            yield Finding(f"{node}: backups", Verdict.WARNING, f"none of {', '.join(lacking)}; {remedy}")
