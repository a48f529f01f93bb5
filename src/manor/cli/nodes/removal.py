"""Remove a node: move its volumes, drain it, take it out of the quorum, and wipe it. Or forget nodes that are down.

Every refusal comes before the first change. The node leaves the member list last, so an interrupted command can be
repeated.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import groupby
from typing import Final

import msgspec
from msgspec.structs import replace

from manor.cli.confirmation import confirm
from manor.cli.nodes.drain import wait_for_moves
from manor.config.errors import ManorError
from manor.config.findings import Finding, Severity, report_findings, warn
from manor.data.volume_operations.access import VolumeAccess
from manor.data.volume_operations.evidence import Contact, gather_evidence, leader_of, probe
from manor.data.volume_operations.fencing import lifting_fences_on_failure, try_fence
from manor.data.volume_operations.move import MoveRequest, move_volume
from manor.data.volume_operations.premise_checks import check_nodes_gone, check_nothing_left, local_volumes
from manor.data.volume_operations.verify import verify_operation
from manor.deploy.client import changes
from manor.deploy.client.conditions.nodes import DRAINED_WITHIN_S, node_drained, node_left
from manor.deploy.client.connection import Connection, require_applied
from manor.deploy.client.killed_servers import warning_of_kills
from manor.deploy.client.snapshot import ClusterSnapshot
from manor.deploy.client.wait import Done, Outcome, Waiting, poll, to_stderr
from manor.deploy.deployment.nodes.drain import runs_on
from manor.deploy.provision import wireguard
from manor.deploy.provision.clusters import Cluster, Host
from manor.deploy.provision.errors import SetupFailed
from manor.deploy.provision.fault_tolerance import fault_tolerance
from manor.deploy.provision.forgetting import (
    FORGOTTEN_WITHIN_S,
    forget_in_gossip,
    forget_nodes,
    membership_of,
    note_departure,
    read_view,
)
from manor.deploy.provision.joining import FAILURE_DETECTED_WITHIN_S
from manor.deploy.provision.members import record_removal
from manor.deploy.provision.removal_plan import ClusterView
from manor.deploy.provision.storage_nodes import stores_copy
from manor.host.shell import shell_script
from manor.http.client import Client, ClientError
from manor.image_delivery.progress import Display
from manor.model.cluster_actions import CheckVolumeMove, DrainNode, NodeAction, RemoveNode, UnlockVolume

STOP: Final = "systemctl disable --now --quiet verwalter lithos cantal"
WIPE: Final = shell_script("wipe")
WIPE_BACKUPS: Final = "rm -rf /var/lib/verwalter/backups"
_EFFECTS: Final = {
    "active_node": "{node} is active",
    "drain_node": "{node} takes no instances until you run `manor node activate {node}`",
    "maintenance_node": "{node} is in maintenance until you run `manor node activate {node}`",
    "remove_node": "{node} has left the cluster",
}


def find_host(cluster: Cluster, name: str) -> Host | None:
    """Return the host with this node name or login."""
    hosts = cluster.file.hosts
    return next((host for host in hosts if name in (host.login, host.name, host.login.partition("@")[2])), None)


def require_host(cluster: Cluster, login: str) -> Host:
    host = find_host(cluster, login)
    if host is None:
        names = ", ".join(host.login for host in cluster.file.hosts) or "none"
        raise SetupFailed(f"cluster `{cluster.name}` has no host {login}; its hosts are: {names}")
    return host


def change_node(agent: Client, action: NodeAction) -> str:
    """Send an action on a node to the scheduler, record its effect, and return the scheduler's message."""
    effect = _EFFECTS.get(action.name(), "{node} was changed").format(node=action.node)
    with changes.attempt(action.node, effect):
        return require_applied(Connection(agent).submit(action), "nodes", SetupFailed).message or ""


def wait_until_drained(agent: Client, node: str) -> None:
    Connection(agent).wait(partial(node_drained, node), within_s=DRAINED_WITHIN_S, error=SetupFailed)


@dataclass(frozen=True)
class NodeRemoval:
    """Removes or forgets nodes. The methods raise ManorError."""

    cluster: Cluster
    display: Display
    confirmed: bool = False  # --yes
    abandon_volumes: bool = False  # leave them, and the backups, on the machine

    def remove(self, host: Host) -> None:
        changes.pending(membership_of(host.name), f"{host.name} was not removed")
        is_reachable = probe(host.name, lambda _: self.cluster.remote(host)).has_root
        survivors = self._without([host.name])
        if survivors.file.hosts:
            self._leave_cluster(host, survivors, is_reachable=is_reachable)
        elif is_reachable:
            self._check_last_node(host)
        note_departure(host.name)
        if is_reachable:
            self.display.node(host.login, "stopping its daemons")
            keeps_backups = self.abandon_volumes or not survivors.file.hosts
            self.cluster.remote(host).run(STOP + WIPE + ("" if keeps_backups else WIPE_BACKUPS))
        else:
            self.display.say(f"{host.login} is unreachable and keeps its keys and backups; see `manor key rotate`")
        self._drop_member(host.name, survivors)
        self.display.node(host.login, "taken out" if is_reachable else "forgotten")
        limits = fault_tolerance(len(survivors.file.hosts))
        if limits is not None:
            self.display.say(f"note: {limits}")

    def forget(self, names: Sequence[str]) -> None:
        survivors = self._without(names)
        agent = survivors.any_agent()
        view = _view_after_failure(agent, names)
        for name in names:
            if name not in view.nodes and find_host(self.cluster, name) is None:
                raise SetupFailed(f"unknown node `{name}`; known are {', '.join(view.nodes)}")
        members = [name for name in names if name in view.nodes]
        if members:
            for name in members:
                changes.pending(membership_of(name), f"{name} was not forgotten")
            risks = view.risks_of_forgetting(members)
            running = self._require_gone(agent, view, members)
            self._confirm(risks)
            access = VolumeAccess(self.cluster, agent, self.display.say)
            with lifting_fences_on_failure(access):
                self._fence(access, view, running)
                forget_nodes(survivors, agent, members, recover=not view.has_majority)
        for name in names:
            self._drop_member(name, survivors, leaving=names)
            self.display.node(name, "forgotten")

    def _require_gone(self, agent: Client, view: ClusterView, names: Sequence[str]) -> list[str]:
        """Say what SSH finds on the nodes, and return those that run.

        Refuses if they have a volume's current copy, or if the majority is not lost after all.
        """
        access = VolumeAccess(self.cluster, agent, self.display.say)
        evidence = [gather_evidence(name, access.remote, view.pins, local_volumes(view, name)) for name in names]
        hosts = [find_host(self.cluster, found.node) for found in evidence if found.is_running]
        leaders = {host.name: leader for host in hosts if host and (leader := leader_of(self.cluster, host))}
        report_findings(check_nodes_gone(view, evidence, leaders), to_stderr, SetupFailed)
        return [found.node for found in evidence if found.contact is Contact.ROOT]

    def _fence(self, access: VolumeAccess, view: ClusterView, names: Sequence[str]) -> None:
        """Keep running nodes from using a copy that turns up later. A restore then has no login for them."""
        for name in names:
            if keys := local_volumes(view, name):
                try_fence(access, name, {key: view.pins[key].generation for key in keys}, has_responded=True)

    def _leave_cluster(self, host: Host, survivors: Cluster, *, is_reachable: bool) -> None:
        agent = survivors.any_agent()
        name = host.name
        view = read_view(agent) if is_reachable else _view_after_failure(agent, [name])
        if is_reachable and name in view.nodes and not view.storage_nodes and stores_copy(self.cluster.remote(host)):
            raise SetupFailed(f"{name} has data of Ceph, on which no node has reported; see `manor storage status`")
        if is_reachable or name in view.running:
            view.require_no_storage(name)
        if name not in view.nodes:  # it was forgotten earlier
            self._plan_moves(view, name, None)
            return
        view.require_majority_without([name])
        access = VolumeAccess(self.cluster, agent, self.display.say)
        if name in view.running and view.has_majority:
            Connection(agent).wait(lambda _: Done(None), within_s=0, unknown_within_s=FORGOTTEN_WITHIN_S)  # a leader
            for operation in access.operations.finish_moves_from(name):
                verify_operation(access, operation)
            view = read_view(agent)
        is_alive = view.nodes[name].state == "alive"
        if is_reachable and not is_alive:
            self._inspect_before_removal(host, view)
        moves = self._plan_moves(view, name, access if is_reachable and is_alive else None)
        if is_alive:
            view.require_active_successor(name)
        self._confirm_volumes_that_stay(view, name)
        if is_alive:
            with warning_of_kills(Connection(agent), self.display.say):
                self._evacuate(host, access, moves)
                wait_for_moves(agent, name)  # the scheduler's view is ahead of the containers and of replicated volumes
            self._wait_for_runs(agent, host)
            self._leave_while_running(agent, name)
            return
        if name not in view.running:
            self._confirm(view.risks_of_forgetting([name]))
        note_departure(name)
        if is_reachable:
            self.cluster.remote(host).run(STOP)
        forget_nodes(survivors, agent, [name], recover=True)

    def _confirm_volumes_that_stay(self, view: ClusterView, name: str) -> None:
        """Name the volumes that leave the cluster with the node. Without `--abandon-volumes`, that is a hazard."""
        staying = [*view.unpinned_on(name), *(view.volumes_on(name) if self.abandon_volumes else ())]
        if not staying:
            return
        text = f"volume {', '.join(staying)} is not moved, and stays on the disk of {name}"
        if self.abandon_volumes:
            warn(text, say=self.display.say)
        else:
            self._confirm([Finding(Severity.HAZARD, text)])

    def _inspect_before_removal(self, host: Host, view: ClusterView) -> None:
        """Say which copies a node has that cannot report, and refuse unless the current ones are to be left behind."""
        evidence = gather_evidence(
            host.name, lambda _: self.cluster.remote(host), view.pins, local_volumes(view, host.name)
        )
        findings = check_nothing_left(view, evidence, abandons_volumes=self.abandon_volumes)
        report_findings(findings, to_stderr, SetupFailed)

    def _plan_moves(self, view: ClusterView, name: str, access: VolumeAccess | None) -> dict[str, str]:
        """Return the next node of each volume. Without `access`, nothing can be moved."""
        if self.abandon_volumes:
            return {}
        view.require_no_last_backup(name)
        volumes = [key for key in view.volumes_on(name) if not view.pins[key].can_fail_over]  # a drain moves those
        if volumes and access is None:
            raise SetupFailed(
                f"{name} is down or unreachable, and has the only current copy of volume {', '.join(volumes)}; "
                f"bring it back, or give the data up with `manor node forget {name}`"
            )
        moves: dict[str, str] = {}
        obstacles = []
        for _, group in groupby(volumes, lambda key: key.partition("/")[0]):
            assert access is not None
            keys = list(group)  # they stay together: a stopped project's may belong to one service
            try:
                moves |= dict.fromkeys(keys, _choose_target(access, keys, view.move_targets(name, keys)))
            except ManorError as error:
                obstacles.append(f"cannot move volume {', '.join(keys)} off {name}: {error}")
        if obstacles:
            remedy = f"nothing was changed; `manor node remove {name} --abandon-volumes` leaves the data behind"
            raise SetupFailed("\n".join([*obstacles, remedy]))
        return moves

    def _evacuate(self, host: Host, access: VolumeAccess, moves: Mapping[str, str]) -> None:
        self.display.node(host.login, "draining")
        change_node(access.agent, DrainNode(node=host.name))
        for key, target in moves.items():
            self.display.node(host.login, f"moving volume {key} to {target}")
            pin = access.pins().get(key)
            if pin is None or pin.host != host.name:  # it was deleted, or has moved with another one
                continue
            may_be_unused = not (pin.exists or pin.is_movable)
            if may_be_unused and access.on_node(host.name, "state", key) == "absent":
                access.apply(UnlockVolume(volume=key, node=target))
            else:
                move_volume(access, MoveRequest(volume=key, target=target))
        if self.abandon_volumes and read_view(access.agent).volumes_on(host.name):
            change_node(access.agent, DrainNode(node=host.name, deadline="0s"))  # their services cannot move
        wait_until_drained(access.agent, host.name)

    def _wait_for_runs(self, agent: Client, host: Host) -> None:
        """Wait until the node's jobs and one-off containers have ended. They would outlive its daemons, unseen."""
        connection = Connection(agent, partial(self.display.node, host.login))
        connection.wait(partial(_runs_ended, host.name), within_s=DRAINED_WITHIN_S, quiet_s=0, error=SetupFailed)

    def _leave_while_running(self, agent: Client, name: str) -> None:
        """Leave the quorum with the node's own vote, which two nodes need."""
        # A leader that removes itself may not respond any more. The wait shows the result.
        with contextlib.suppress(ClientError):
            change_node(agent, RemoveNode(node=name, abandon_volumes=self.abandon_volumes))
        note_departure(name)
        within_s = FORGOTTEN_WITHIN_S
        Connection(agent).wait(
            partial(node_left, name), within_s=within_s, unknown_within_s=within_s, error=SetupFailed
        )

    def _check_last_node(self, host: Host) -> None:
        has_runs = False
        with contextlib.suppress(ClientError):  # its volumes and backups stay on its disk in any case
            view = read_view(self.cluster.agent(host))
            if len(view.running) > 1:
                others = ", ".join(sorted(view.running - {host.name}))
                raise SetupFailed(f"this computer knows no login for {others}; run `manor setup {host.login}` first")
            volumes = view.volumes_on(host.name)
            if volumes and not self.abandon_volumes:
                raise SetupFailed(
                    f"{host.name} is the last node and has volume {', '.join(volumes)}; add another node first, "
                    f"or leave the data on its disk with `manor node remove {host.name} --abandon-volumes`"
                )
            has_runs = bool(runs_on(ClusterSnapshot(self.cluster.agent(host)).view, host.name))
        if has_runs:
            self._wait_for_runs(self.cluster.agent(host), host)

    def _confirm(self, risks: Sequence[Finding]) -> None:
        has_hazard = report_findings(risks, to_stderr) is not None
        if risks and not self.confirmed:
            confirm(refusal="nothing was changed; accept this with --yes" if has_hazard else None, error=SetupFailed)

    def _without(self, names: Collection[str]) -> Cluster:
        hosts = tuple(host for host in self.cluster.file.hosts if host.name not in names)
        return replace(self.cluster, file=msgspec.structs.replace(self.cluster.file, hosts=hosts))

    def _drop_member(self, name: str, survivors: Cluster, leaving: Collection[str] = ()) -> None:
        if survivors.file.hosts:
            forget_in_gossip(survivors, name)
        host = find_host(self.cluster, name)
        if host is not None:
            record_removal(self.cluster, host.name, leaving)
            wireguard.leave_mesh(self.cluster, host, self.display)


def _runs_ended(node: str, snapshot: ClusterSnapshot) -> Outcome[None]:
    runs = runs_on(snapshot.view, node)
    if not runs:
        return Done(None)
    project, _, name = runs[0].partition("/")
    what = f"{runs[0]} (`manor stop {name} -p {project}` ends it)"
    return Waiting(what, remedy=f"{node} is not removed while it runs a job or one-off container")


def _view_after_failure(agent: Client, names: Collection[str]) -> ClusterView:
    """Return the cluster, once it has had the time to notice that these nodes are down. It may have no leader."""

    def check(waited_s: float) -> Outcome[ClusterView]:
        view = read_view(agent)
        running = sorted(view.running.intersection(names))
        if running and waited_s < FAILURE_DETECTED_WITHIN_S:
            return Waiting(f"the cluster to find out whether {', '.join(running)} is down")
        return Done(view)

    return poll(check, within_s=math.inf)


def _choose_target(access: VolumeAccess, keys: Sequence[str], candidates: Sequence[str]) -> str:
    """Return the first node on which the scheduler could run the services of all these volumes."""
    refusals = []
    for target in candidates:
        try:
            for key in keys:
                access.apply(CheckVolumeMove(volume=key, node=target))
        except ManorError as error:
            refusals.append(error)
        else:
            return target
    raise refusals[0] if refusals else SetupFailed("no other node is active and has no stale copy; see `manor volumes`")
