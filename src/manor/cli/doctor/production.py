"""Checks for `docs/howto/production.md`: what a working cluster still needs before it holds real data.

They only warn, because a cluster for tests can do without.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from manor.backup.protocol import Request, Response
from manor.cli.doctor.finding import Finding, Verdict
from manor.cli.nodes.alerts import NO_RECEIVERS
from manor.config.errors import ManorError
from manor.model.views.volumes import VolumeInfo
from manor.ports import CANTAL_PORT
from manor.provision.clusters import Cluster
from manor.provision.receivers import list_receivers
from manor.provision.remote import Remote
from manor.volume_operations.access import VolumeAccess
from manor.volume_operations.backup_nodes import BackupNodes


def check_production(cluster: Cluster, remotes: Sequence[Remote]) -> Iterator[Finding]:
    if {host.login for host in cluster.file.hosts}.isdisjoint(remote.login for remote in remotes):
        return  # machines that are not nodes yet
    yield from _check_volumes(cluster)
    yield from _check_receivers(cluster)


def _check_volumes(cluster: Cluster) -> Iterator[Finding]:
    try:
        nodes = BackupNodes(VolumeAccess(cluster, cluster.any_agent(), lambda _: None))
        inventory = nodes.inventory()
        excluded = nodes.transfer.schedule().excluded_volumes
    except ManorError as error:
        yield Finding("off-site", Verdict.WARNING, f"unknown: {error}")
        return
    volumes = [volume for name, volume in sorted(inventory.volumes.items()) if name not in excluded]
    for node in sorted(inventory.live_nodes & {volume.node for volume in volumes}):
        try:
            response = nodes.call(node, Request(operation="status"))
        except ManorError as error:
            yield Finding(f"{node}: off-site", Verdict.WARNING, f"unknown: {error}")
            continue
        if response.id and response.status.repository is not None and response.status.repository.is_local:
            remedy = "run `manor backup enable` with an S3 or SFTP repository"
            text = f"the repository is on {node}'s own disk, and would be lost with it; {remedy}"
            yield Finding(f"{node}: off-site", Verdict.WARNING, text)
        for volume in volumes:
            if volume.node == node:
                yield from _check_volume(volume, response)


def _check_volume(volume: VolumeInfo, response: Response) -> Iterator[Finding]:
    """Warn of a volume that has had no drill, or is backed up only inside the cluster.

    `check_backups` reports a volume without any backup, and `check_problems` a failed drill.
    """
    is_enabled = bool(response.id)
    status = response.status.volumes.get(volume.name)
    is_saved_here = status is not None and status.last_good is not None
    if is_enabled and (is_saved_here or volume.off_site is not None):
        if status is None or status.drill is None:
            text = f"no restore of {volume.name} has been tested; run `manor backup drill {volume.name}`"
            yield Finding(f"{volume.node}: drills", Verdict.WARNING, text)
    elif volume.backups:
        remedy = "manor backup now" if is_enabled else "manor backup enable REPOSITORY"
        text = f"{volume.name} is backed up only inside the cluster; run `{remedy}`"
        yield Finding(f"{volume.node}: off-site", Verdict.WARNING, text)


def _check_receivers(cluster: Cluster) -> Iterator[Finding]:
    try:
        receivers = list_receivers(cluster.any_agent(CANTAL_PORT))
    except ManorError as error:
        yield Finding("alerts", Verdict.WARNING, f"unknown: {error}")
        return
    if not receivers:
        yield Finding("alerts", Verdict.WARNING, NO_RECEIVERS)
