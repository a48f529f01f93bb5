"""Checks for `docs/production.md`: what a working cluster still needs before it holds real data.

They only warn, because a cluster for tests can do without.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from manor.config.errors import ManorError
from manor.config.findings import Finding, Severity
from manor.config.ports import CANTAL_PORT
from manor.data.backup.protocol import ReadStatus, Response
from manor.data.volume_operations.access import VolumeAccess
from manor.data.volume_operations.backup_nodes import BackupNodes
from manor.data.volume_operations.coverage import describe_missed, fetch_coverage
from manor.deploy.provision.clusters import Cluster
from manor.deploy.provision.receivers import list_receivers
from manor.deploy.provision.remote import Remote
from manor.model.views.protection import ProtectionLevel
from manor.model.views.volumes import VolumeInfo


def check_production(cluster: Cluster, remotes: Sequence[Remote]) -> Iterator[Finding]:
    if {host.login for host in cluster.file.hosts}.isdisjoint(remote.login for remote in remotes):
        return  # machines that are not nodes yet
    yield from _check_volumes(cluster)
    yield from _check_receivers(cluster)


def _check_volumes(cluster: Cluster) -> Iterator[Finding]:
    try:
        nodes = BackupNodes(VolumeAccess(cluster, cluster.any_agent(), lambda _: None))
        inventory = nodes.inventory()
        coverage = fetch_coverage(nodes)
    except ManorError as error:
        yield Finding(Severity.WARNING, f"unknown: {error}", "off-site")
        return
    volumes = [volume for name, volume in sorted(inventory.volumes.items()) if name in coverage.covered]
    for line in describe_missed(coverage):
        yield Finding(Severity.WARNING, line, "backups")
    for node in sorted(inventory.live_nodes & {volume.node for volume in volumes}):
        try:
            response = nodes.call(node, ReadStatus())
        except ManorError as error:
            yield Finding(Severity.WARNING, f"unknown: {error}", f"{node}: off-site")
        else:
            yield from _check_node(node, [volume for volume in volumes if volume.node == node], response)


def _check_node(node: str, volumes: Sequence[VolumeInfo], response: Response) -> Iterator[Finding]:
    """Name the next step for each of a node's volumes. `check_problems` reports a failed backup or drill."""
    is_enabled = bool(response.id)
    remedy = "run `manor backup now`"
    if not is_enabled:
        remedy = "run `manor backup enable REPOSITORY` once, then `manor backup now`"
    if lacking := [volume.name for volume in volumes if volume.protection.level is ProtectionLevel.NONE]:
        yield Finding(Severity.WARNING, f"none of {', '.join(lacking)}", f"{node}: backups", remedy)
    is_local = is_enabled and response.status.repository is not None and response.status.repository.is_local
    if is_local:
        text = f"the repository is on {node}'s own disk, and would be lost with it"
        yield Finding(
            Severity.WARNING, text, f"{node}: off-site", "run `manor backup enable` with an S3 or SFTP repository"
        )
    for volume in volumes:
        level = volume.protection.level
        is_off_site = level in (ProtectionLevel.OFF_SITE, ProtectionLevel.CONTINUOUS)
        if level is ProtectionLevel.NONE:
            continue
        if not is_off_site and not is_local:
            place = "to a saved file" if level is ProtectionLevel.SAVED else "inside the cluster"
            yield Finding(Severity.WARNING, f"{volume.name} is backed up only {place}", f"{node}: off-site", remedy)
        elif not is_enabled:
            yield Finding(Severity.WARNING, f"{volume.name} gets no new backups", f"{node}: off-site", remedy)
        elif (status := response.status.volumes.get(volume.name)) is None or status.drill is None:
            text = f"no restore of {volume.name} has been tested"
            yield Finding(Severity.WARNING, text, f"{node}: drills", f"run `manor backup drill {volume.name}`")


def _check_receivers(cluster: Cluster) -> Iterator[Finding]:
    try:
        receivers = list_receivers(cluster.any_agent(CANTAL_PORT))
    except ManorError as error:
        yield Finding(Severity.WARNING, f"unknown: {error}", "alerts")
        return
    if not receivers:
        yield Finding(Severity.WARNING, "nobody receives alerts", "alerts", "run `manor alerts add URL`")
