"""Install another version of manor on the nodes of a running cluster. Containers and nginx serve throughout."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from manor.deploy.client.wait import Done, Outcome, Waiting, poll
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
TRANSFERS_END_WITHIN_S: Final = 3600.0
_LIST_TRANSFERS: Final = "systemctl list-units --state=active --plain --no-legend 'manor-transfer@*'"


def can_run_beside(nodes: Sequence[Facts]) -> bool:
    """Return whether today's daemons can work with those that these nodes have."""
    return not any(is_older(node.package, OLDEST_PEER) for node in nodes)


def wait_for_transfers(cluster: Cluster, display: Display) -> None:
    """Wait until no member works on a move, load or restore, which an upgrade would make fail. Raises SetupFailed."""
    logins = [host.login for host in cluster.file.hosts]
    remedy = "nothing was upgraded; see `journalctl -u 'manor-transfer@*'` there, and run `manor setup` again later"

    def have_ended(_waited_s: float) -> Outcome[None]:
        units = in_parallel(lambda login: cluster.remote(login).run(_LIST_TRANSFERS), logins)
        busy = [login for login, found in zip(logins, units, strict=True) if found.strip()]
        return Waiting("a move, load or restore of a volume to end", busy, remedy=remedy) if busy else Done(None)

    poll(have_ended, within_s=TRANSFERS_END_WITHIN_S, say=display.say, error=SetupFailed)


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
