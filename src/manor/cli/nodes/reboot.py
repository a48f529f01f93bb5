"""`manor node reboot`: drain, reboot, test and activate one node at a time.

A node that fails is left drained, and no other is touched. Services with a volume on it run all the same.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final

from manor.cli.confirmation import confirm
from manor.cli.nodes.drain import awaited_mode, rebalancing_notice, wait_for_moves, wait_for_view
from manor.cli.nodes.removal import change_node
from manor.config.errors import ManorError
from manor.config.findings import warn
from manor.deploy.client import changes
from manor.deploy.client.connection import Connection
from manor.deploy.client.killed_servers import warning_of_kills
from manor.deploy.client.snapshot import ClusterSnapshot, ClusterView
from manor.deploy.client.timeouts import SSH_RESPONDS_WITHIN_S
from manor.deploy.client.wait import Done, Failed, Outcome, Say, Waiting, poll
from manor.deploy.deployment.nodes import reboot_plan
from manor.deploy.deployment.nodes.drain import describe_residents, residents
from manor.deploy.provision.clusters import Cluster, Host
from manor.deploy.provision.errors import SetupFailed
from manor.deploy.provision.joining import wait_until
from manor.deploy.provision.proof import prove_nodes
from manor.deploy.provision.remote import THIS_MACHINE, RemoteFailed
from manor.deploy.provision.storage_nodes import observe_pool, stores_copy
from manor.host.shell import shell_script
from manor.http.client import Client, ClientError
from manor.image_delivery.progress import Display
from manor.model.cluster_actions import MODE_ACTIONS, ActivateNode, DrainNode, MaintainNode
from manor.model.responses import NodeInfo
from manor.model.views.storage import describe_storage
from manor.model.volumes.replication import PoolHealth

_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")


@dataclass(frozen=True)
class RollingReboot:
    """Reboots nodes one at a time. The methods raise ManorError."""

    cluster: Cluster
    display: Display
    within_s: float  # of each step
    confirmed: bool = False
    force: bool = False
    _announced: set[str] = field(default_factory=set, init=False)  # the services that may pause

    def run(self, chosen: Sequence[Host]) -> None:
        hosts = self._plan(chosen)
        for host in hosts:
            changes.pending(_reboot_of(host), f"{host.name} was not rebooted")
        for host in hosts:
            try:
                with warning_of_kills(Connection(self.cluster.any_agent()), self.display.say):
                    self._cycle(host)
            except ClientError as error:
                raise SetupFailed(f"{host.name}: {error}") from error
        with contextlib.suppress(ManorError):  # all are rebooted in any case
            if notice := rebalancing_notice(self.cluster.any_agent(), hosts[-1].name):
                self.display.say(notice)

    def _plan(self, chosen: Sequence[Host]) -> list[Host]:
        """Refuse what cannot work, say what will pause, and return the hosts in order."""
        agent = self.cluster.any_agent()
        snapshot = ClusterSnapshot(agent)
        leader = snapshot.status.leader
        if leader is None:
            raise SetupFailed(str(snapshot.explain_no_leader("no node was rebooted")))
        view = snapshot.view
        hosts = {host.name: host for host in chosen}
        for host in hosts.values():
            self._check(view, host.name)
            if host.login == THIS_MACHINE or self._boot_id(host) == _own_boot_id():
                raise SetupFailed(f"this command runs on {host.name} itself; run it on another computer")
        names = reboot_plan.order(view, hosts, leader.hostname)
        self.display.say(f"rebooting {', then '.join(names)}")
        pauses = reboot_plan.pauses(view, names)
        for name, pausing in pauses.items():
            self.display.say(f"pauses while {name} reboots: {describe_residents(pausing)}")
            self._announced.update(resident.name for resident in pausing)
        moving = [volume.name for volume in describe_storage(view.schedule, view.nodes).volumes if volume.node in names]
        if moving:
            self.display.say(f"the services of {', '.join(moving)} restart each time their node is drained")
        elif not pauses:
            self.display.say("no service pauses")
        inactive = ", ".join(name for name in names if view.nodes[name].mode.mode != "active")
        if inactive:
            self.display.say(f"takes no instances now, and will be activated: {inactive}")
        if (pauses or inactive) and not self.confirmed:
            confirm(refusal=None, error=SetupFailed)
        return [hosts[name] for name in names]

    def _check(self, view: ClusterView, name: str) -> None:
        reboot_plan.require_rebootable(view, name)
        self._require_other_copies(view, name)
        if not self.force:
            reboot_plan.require_harmless(view, name)

    def _pool_of(self, view: ClusterView, name: str) -> PoolHealth | None:
        """Return the health of Ceph's pool, or None unless the node has a copy of the replicated volumes."""
        servers = describe_storage(view.schedule, view.nodes).servers
        hosts = (host for host in self.cluster.file.hosts if host.name in (name, *servers))
        remotes = {host.name: self.cluster.remote(host) for host in hosts}
        is_server = name in servers if servers else stores_copy(remotes[name])
        return observe_pool(remotes.values()) if is_server else None

    def _require_other_copies(self, view: ClusterView, name: str) -> None:
        pool = self._pool_of(view, name)
        if pool is not None and (risk := pool.risk_of_losing(name)):
            raise SetupFailed(f"replicated volumes need {name} now: {risk}; see `manor storage status`")

    def _awaited_copy(self, view: ClusterView, node: str) -> str | None:
        try:
            pool = self._pool_of(view, node)
        except RemoteFailed as error:
            return f"the state of Ceph ({error})"
        return None if pool is None or pool.is_clean else "Ceph to bring its copy up to date"

    def _cycle(self, host: Host) -> None:
        name = host.name
        agent = self.cluster.agent(host)
        before = self._wait(agent, host, partial(self._awaited_work, node=name))
        self._check(before, name)
        prove_nodes(self.cluster, [host], self.display)  # an earlier fault would leave it drained
        is_alone = len(before.nodes) == 1
        in_maintenance = False
        if not is_alone:
            in_maintenance = self._empty(agent, host, before.nodes[name].mode.mode)
        try:
            boot_id = self._reboot(host, before)
            self.display.node(host.login, "rejoining")
            remote = self.cluster.remote(host)
            started = Waiting(f"manor to start on {name}")
            wait_until(lambda: remote.run(shell_script("daemons_run")) == "", started, self.within_s, self._row(host))
            self._wait(agent, host, partial(reboot_plan.awaited_return, node=name, boot_id=boot_id))
            if not is_alone:
                change_node(agent, DrainNode(node=name))
            prove_nodes(self.cluster, [host], self.display)
            self._wait(agent, host, partial(reboot_plan.awaited_ingress, node=name, before=before))
        except (ManorError, KeyboardInterrupt):
            if in_maintenance:  # otherwise it is drained already, and there may be no leader to wait for
                self.display.node(host.login, "waiting for its maintenance mode to end")
                with contextlib.suppress(ManorError):
                    change_node(self.cluster.any_agent(), DrainNode(node=name))
            raise
        change_node(agent, ActivateNode(node=name))
        self._wait(agent, host, partial(awaited_mode, node=name, mode="active"))
        self._wait(agent, host, partial(reboot_plan.awaited_services, before=before))
        self._wait(agent, host, partial(self._awaited_copy, node=name))
        changes.forget(name)
        changes.made(_reboot_of(host), f"{name} is rebooted, tested and active")
        self.display.node(host.login, "rebooted, tested and active")

    def _empty(self, agent: Client, host: Host, mode: str) -> bool:
        """Move what can move. Return whether maintenance mode had to take the traffic off replicas that stay."""
        name = host.name
        self.display.node(host.login, "draining")
        change_node(agent, DrainNode(node=name))
        try:
            wait_for_moves(agent, name, self.within_s, self._row(host))
            staying = list(residents(self._wait(agent, host, partial(self._awaited_work, node=name)), name))
            if unannounced := [
                resident for resident in staying if resident.pauses and resident.name not in self._announced
            ]:
                text = f"no other node takes {describe_residents(unannounced)}"
                if not self.force:
                    raise SetupFailed(f"{name} was not rebooted: {text}; make room, or accept a pause with --force")
                warn(text, say=self.display.say)
            in_maintenance = not all(resident.pauses for resident in staying)
            if in_maintenance:
                change_node(agent, MaintainNode(node=name))
                self._wait(agent, host, partial(awaited_mode, node=name, mode="maintenance"))
            view = self._wait(agent, host, reboot_plan.awaited_routes)
            reboot_plan.require_rebootable(view, name)
            self._require_other_copies(view, name)
        except (ManorError, KeyboardInterrupt):
            with contextlib.suppress(ManorError):
                change_node(agent, MODE_ACTIONS[mode](node=name))
            raise
        return in_maintenance

    def _reboot(self, host: Host, view: ClusterView) -> str:
        """Reboot a node, wait until it is back, and return its new boot id."""
        self.display.node(host.login, "rebooting")
        old_id = self._boot_id(host)
        remote = self.cluster.remote(host)
        witness = self._witness(host, view)
        refusal = ""
        changes.made(_reboot_of(host), f"{host.name} was told to reboot, and has not come back")
        with contextlib.suppress(RemoteFailed):  # the shutdown may end the connection first
            refusal = remote.run(shell_script("reboot"), timeout_s=self.within_s).strip()

        def is_back(waited_s: float) -> Outcome[str]:
            nonlocal refusal, witness
            try:
                new_id = self._boot_id(host)
                if new_id != old_id:
                    return Done(new_id)
                waiting = Waiting(f"{host.name} to shut down", progress="up")
            except RemoteFailed as error:
                refusal = ""  # systemctl lost its connection to systemd
                waiting = Waiting(f"{host.name} to come back", remedy=str(error), progress="down")
            if witness is not None and _end_maintenance(witness, host.name):
                witness = None
            if refusal and waited_s > SSH_RESPONDS_WITHIN_S:
                changes.pending(_reboot_of(host), f"{host.name} was not rebooted")
                return Failed(f"{host.name}: it has not shut down: {refusal.splitlines()[-1]}")
            return waiting

        boot_id = poll(is_back, within_s=self.within_s, say=self._row(host), error=SetupFailed)
        changes.made(_reboot_of(host), f"{host.name} is rebooted, but not all its checks have passed")
        return boot_id

    def _witness(self, host: Host, view: ClusterView) -> Client | None:
        """Return a client for another node, or None unless the cluster keeps a leader without `host`."""
        alive = {name for name, node in view.nodes.items() if node.state == "alive" and name != host.name}
        others = [other for other in self.cluster.file.hosts if other.name in alive]
        return self.cluster.agent(others[0]) if len(others) > 1 else None

    def _boot_id(self, host: Host) -> str:
        return self.cluster.remote(host).run(f"cat {_BOOT_ID}", timeout_s=SSH_RESPONDS_WITHIN_S).strip()

    def _awaited_work(self, view: ClusterView, node: str) -> str | None:
        return None if self.force else reboot_plan.awaited_work(view, node)

    def _wait(self, agent: Client, host: Host, awaited: Callable[[ClusterView], str | None]) -> ClusterView:
        return wait_for_view(agent, self.within_s, awaited, self._row(host))

    def _row(self, host: Host) -> Say:
        return partial(self.display.node, host.login)


def _reboot_of(host: Host) -> str:
    return f"reboot of {host.name}"


def _end_maintenance(agent: Client, name: str) -> bool:
    """Switch a node from maintenance to drained once it is down, and return whether that happened.

    A node that returned in maintenance would not get the services of its volumes back.
    """
    with contextlib.suppress(ManorError):
        if agent.get("/v1/nodes?brief=1", dict[str, NodeInfo])[name].state in ("suspect", "dead"):
            change_node(agent, DrainNode(node=name))
            return True
    return False


def _own_boot_id() -> str | None:
    try:
        return _BOOT_ID.read_text().strip()
    except OSError:  # not Linux
        return None
