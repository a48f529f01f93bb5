"""Conditions on volumes, and on the moves, restores and loads that the nodes carry out."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

from manor.deploy.client.conditions.nodes import due_to_report
from manor.deploy.client.conditions.reports import is_silent, require_reports
from manor.deploy.client.snapshot import ClusterSnapshot
from manor.deploy.client.timeouts import REPORT_ARRIVES_WITHIN_S
from manor.deploy.client.wait import Done, Failed, Outcome, Waiting
from manor.model.limits import RESTART_WITHIN_S
from manor.model.responses import NodeInfo
from manor.model.views.volumes import take_inventory
from manor.model.volumes.operation import Operation, Phase, Step
from manor.model.volumes.pin import VolumePin

UNLISTED_WITHIN_S: Final = 30.0
_ACTIVITIES: Final[dict[int, str]] = {
    Phase.PREPARING: "copying the data",
    Phase.STOPPING: "stopping the services",
    Phase.SEALING: "completing the copy",
    Phase.COMMITTING: "recording the change",
    Phase.ABORTING: "giving up",
    Phase.SWAPPING: "swapping the volumes",
    Phase.CLEANING: "starting the services",
}


def describe_phase(operation: Operation) -> str:
    return _ACTIVITIES.get(operation.phase, "working")


def awaited_locks(id: str, nodes: Mapping[str, NodeInfo]) -> Iterator[Waiting]:
    """Yield the holder of each lock for which a node's part of an operation waits."""
    for name, node in nodes.items():
        operations = None if node.report is None else node.report.volume_operations
        if operations and id in operations and operations[id].waits_for:
            yield Waiting(operations[id].waits_for, [name])


def participants_report(
    steps: Collection[Step], backup_nodes: Collection[str], snapshot: ClusterSnapshot
) -> Outcome[dict[str, NodeInfo]]:
    """Wait for the nodes that have or get a volume of these steps, or its backup. Return all nodes.

    Any other node is awaited only while it is alive, and so about to report to a new leader.
    """
    nodes = snapshot.nodes
    if any(map(is_silent, nodes.values())):
        snapshot.require_leader()
        pins = snapshot.schedule.all_pins
        holders = {pins[step.volume].host for step in steps if step.volume in pins}
        participants = {*holders, *(step.target for step in steps), *backup_nodes}
        require_reports(snapshot.view, participants, "no volume was changed")
    if (due := due_to_report(nodes)) and snapshot.waited_s < RESTART_WITHIN_S:
        return Waiting("manor to respond", due)
    return Done(nodes)


@dataclass
class OperationEnded:
    """Waits as long as the leader lists an operation. The caller shows its phases."""

    id: str
    _seen_at_s: float = field(default=0.0, init=False)

    def __call__(self, snapshot: ClusterSnapshot) -> Outcome[Operation]:
        operation = snapshot.schedule.operations.get(self.id)
        if operation is None and snapshot.waited_s - self._seen_at_s >= RESTART_WITHIN_S:
            return Failed("the operation is no longer known; see `manor volumes`, and repeat the command")
        if operation is None:
            return Waiting("the operation to start")
        self._seen_at_s = snapshot.waited_s
        if operation.has_ended:
            return Done(operation)
        return Waiting(f"{', '.join(operation.volumes)}: {describe_phase(operation)}", operation.nodes, is_shown=True)


def services_stopped(keys: Collection[str], lock_id: str, snapshot: ClusterSnapshot) -> Outcome[None]:
    """Wait until each volume has this lock, and the leader has seen its services exit."""
    pins = snapshot.schedule.all_pins
    locks = {key: pin.lock for key, pin in pins.items() if pin.lock and pin.lock.id == lock_id}
    for lock in locks.values():
        if lock.error:
            return Failed(lock.error)
    in_use = [key for key in keys if key not in locks or not locks[key].stopped]
    if not in_use:
        return Done(None)
    nodes = [pins[key].host for key in in_use if key in pins]
    remedy = "a job may be running, or the node in maintenance; see `manor status`"
    return Waiting(f"the services of {', '.join(in_use)} to stop", nodes, remedy=remedy)


def volume_pinned(key: str, node: str, snapshot: ClusterSnapshot) -> Outcome[VolumePin]:
    pin = snapshot.schedule.all_pins.get(key)
    return Waiting(f"{key} to appear", [node], remedy="see `manor status`") if pin is None else Done(pin)


def copies_unlisted(key: str, hosts: Collection[str], only_stale: bool, snapshot: ClusterSnapshot) -> Outcome[None]:
    """Give the nodes that have deleted their copy the time to report that."""
    volume = take_inventory(snapshot.schedule, snapshot.nodes).volumes.get(key)
    if volume is None:
        return Done(None)
    holders = volume.copies if only_stale else [*volume.copies, volume.node]
    behind = [host for host in hosts if host in holders]
    if behind and snapshot.waited_s < UNLISTED_WITHIN_S:
        return Waiting(f"confirmation that {key} is gone", behind)
    return Done(None)


def backups_listed(taken: Mapping[str, int], snapshot: ClusterSnapshot) -> Outcome[None]:
    """Give the nodes the time to report the backups of these times, by volume."""
    pins = snapshot.schedule.all_pins
    listed = {key: pin.off_site.ts for key, pin in pins.items() if pin.off_site is not None}
    behind = [key for key, at in taken.items() if listed.get(key, 0) < at]
    if behind and snapshot.waited_s < REPORT_ARRIVES_WITHIN_S:
        return Waiting("the backups to be listed", [pins[key].host for key in behind if key in pins])
    return Done(None)
