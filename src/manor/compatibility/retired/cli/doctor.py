"""Released names of `manor doctor`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from manor.cli.doctor.production import _check_volumes
from manor.findings import Finding
from manor.provision.clusters import Cluster
from manor.provision.remote import Remote


def check_backups(cluster: Cluster, remotes: Sequence[Remote]) -> Iterator[Finding]:
    """Name the volumes that have no backup, which `check_production` does too."""
    if not {host.login for host in cluster.file.hosts}.isdisjoint(remote.login for remote in remotes):
        yield from (finding for finding in _check_volumes(cluster) if str(finding.at).endswith("backups"))
