"""Install another version of manor on the nodes of a running cluster. Containers and nginx serve throughout."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from manor.deploy.packaging.versions import is_older
from manor.deploy.provision.clusters import Cluster
from manor.deploy.provision.errors import SetupFailed
from manor.deploy.provision.joining import has_leader, in_parallel, wait_until_joined
from manor.deploy.provision.packages import Package, install
from manor.deploy.provision.preflight import Facts
from manor.deploy.provision.remote import RemoteFailed
from manor.image_delivery.progress import Display

# The first release of the previous protocol. The daemons of earlier ones cannot work with today's.
OLDEST_PEER: Final = "1.1.0"


def can_run_beside(nodes: Sequence[Facts]) -> bool:
    """Return whether today's daemons can work with those that these nodes have."""
    return not any(is_older(node.package, OLDEST_PEER) for node in nodes)


def upgrade_in_turn(cluster: Cluster, packages: Mapping[str, Package], display: Display) -> None:
    """Upgrade the nodes one by one: a member must rejoin the cluster before the next node is touched."""
    had_leader = has_leader(cluster)
    for login, package in packages.items():
        install(cluster.remote(login), login, package, display)
        if member := [host for host in cluster.file.hosts if host.login == login]:
            wait_until_joined(cluster, member, display, leader=had_leader)


def upgrade_without_leader(cluster: Cluster, packages: Mapping[str, Package], display: Display) -> None:
    """Upgrade the nodes while verwalter is stopped on all members, so that no leader meets a node of another release.

    After a failure it stays stopped. The next setup completes the upgrade, and starts every daemon that is stopped.
    """
    members = [cluster.remote(host.login) for host in cluster.file.hosts]
    display.say(
        f"a node is older than {OLDEST_PEER}, so verwalter stops until all are upgraded; containers keep running"
    )
    try:
        in_parallel(lambda remote: remote.run("systemctl stop verwalter"), members)
        for login, package in packages.items():
            install(cluster.remote(login), login, package, display)
        in_parallel(lambda remote: remote.run("systemctl start verwalter"), members)
    except (RemoteFailed, SetupFailed) as error:
        raise SetupFailed(
            f"{error}\nverwalter may be stopped, so nothing fails over; run `manor setup` again"
        ) from error
