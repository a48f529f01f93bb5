"""Read and change the member list, for commands other than setup."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from manor.deploy.provision.clusters import Cluster, Host
from manor.deploy.provision.local_copy import sandboxes_of, save_credentials, save_keys, update_members
from manor.deploy.provision.record import without_member
from manor.deploy.provision.ssh_nodes import SshNodes
from manor.deploy.provision.survey import publish, survey_cluster


def refresh_members(cluster: Cluster, leaving: Collection[str] = (), *, removed: Collection[str] = ()) -> None:
    """Update the saved hosts and keys from the nodes. They stay as they are if no node with a record can be read.

    The nodes named in `leaving` are not contacted. After the last node's removal, the saved keys are the only copy.
    Raises SetupFailed if `record_removal` would fail for the hosts in `removed`, as it does without root.
    """
    survey = survey_cluster(SshNodes(cluster, _named(cluster.file.hosts, leaving)), cluster.file)
    if all(state.record is None for state in survey.configured.values()):
        has_survivors = any(host.name not in removed for host in cluster.file.hosts)
        if removed and has_survivors and cluster.file.id is not None:
            survey.require_record()
        return
    record = survey.require_record()
    # With the cluster's id, setup trusts the saved tokens. So those of an older release, maybe revoked, must go first.
    save = save_keys if cluster.file.id == record.id else save_credentials
    update_members(cluster, survey)
    if cluster.directory.is_dir():  # not for `--cluster USER@HOST`
        save(cluster, record, sandboxes_of(survey))
        cluster.save()


def record_removal(cluster: Cluster, name: str, leaving: Collection[str] = ()) -> None:
    """Remove a member from the record and from the saved hosts. Only `manor setup HOST` adds it again."""
    hosts = cluster.file.hosts
    cluster.file.hosts = tuple(host for host in hosts if host.name != name)
    try:
        nodes = SshNodes(cluster, _named(hosts, {name, *leaving}))
        survey = survey_cluster(nodes, cluster.file)
        survey.reached = {other: state for other, state in survey.reached.items() if other != name and state.record}
        if cluster.file.hosts and (cluster.file.id is not None or survey.reached):
            publish(nodes, survey, without_member(survey.require_record(), name))
    except BaseException:
        cluster.file.hosts = hosts  # so that the removal can be repeated
        raise
    if not cluster.file.hosts:
        cluster.file.id = None
    if cluster.directory.is_dir():
        cluster.save()


def _named(hosts: Iterable[Host], names: Collection[str]) -> list[Host]:
    return [host for host in hosts if host.name in names]
