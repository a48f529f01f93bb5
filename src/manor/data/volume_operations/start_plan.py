"""Decide which of a booted node's instances `manor node start-services` starts. No I/O.

Its premise is that the node's schedule from before the boot is still right. The cluster may know better.
"""

from __future__ import annotations

from collections.abc import Collection

import msgspec
from msgspec.structs import replace

from manor.config.findings import Finding, Severity
from manor.data.volume_operations.evidence import ClusterKnowledge, Evidence
from manor.data.volume_operations.premise_checks import describe_copies
from manor.host.volumes.inspection import InspectedInstance, Inspection
from manor.model.names import name_instance
from manor.model.views.held_services import is_being_replaced, volumes_of, why_unwanted


class StartPlan(msgspec.Struct, frozen=True, kw_only=True):
    starting: list[str]  # instances
    left_out: list[str]
    fences: dict[str, int]  # the last generation on this node, by volume
    findings: list[Finding]
    has_leader: bool


class _Obstacle(msgspec.Struct, frozen=True):
    """Why the node must not use its copy of a volume."""

    text: str
    generation: int | None = None  # to fence; None if it is fenced already


def plan_start(evidence: Evidence, inspection: Inspection, cluster: ClusterKnowledge) -> StartPlan:
    """Return what to start, what to leave out and what to fence."""
    node = evidence.node
    instances = [_with_volumes(instance, cluster) for instance in inspection.instances or ()]
    keys = {*inspection.assigned, *inspection.fences}.union(*(instance.volumes or () for instance in instances))
    obstacles = {key: found for key in sorted(keys) if (found := _find_obstacle(node, key, inspection, cluster))}
    fences = {key: obstacle.generation for key, obstacle in obstacles.items() if obstacle.generation is not None}
    findings = [_describe_source(cluster), *describe_copies(evidence, inspection.copies)]
    starting = []
    left_out = []
    for instance in instances:
        is_refused = instance.is_waiting and not instance.is_held
        volumes = _possible_volumes(instance, keys) if is_refused else instance.volumes or ()
        reason = next((obstacles[key].text for key in volumes if key in obstacles), None)
        if reason is None and instance.is_held:
            reason = _why_hold(node, instance, cluster)
        if reason is not None:
            left_out.append(instance.name)
            findings.append(Finding(Severity.WARNING, f"{name_instance(instance.name)} is left out: {reason}"))
        elif instance.is_held:
            starting.append(instance)
    return StartPlan(
        starting=[instance.name for instance in starting],
        left_out=left_out,
        fences=fences,
        findings=findings,
        has_leader=cluster.leader is not None,
    )


def _with_volumes(instance: InspectedInstance, cluster: ClusterKnowledge) -> InspectedInstance:
    if instance.volumes is not None:
        return instance
    return replace(instance, volumes=volumes_of(cluster.schedule, instance.name))


def _possible_volumes(instance: InspectedInstance, keys: Collection[str]) -> list[str]:
    """Return an instance's volumes, or all of its sandbox if neither the node nor the cluster can tell."""
    if instance.volumes is not None:
        return instance.volumes
    return sorted(key for key in keys if key.startswith(f"{instance.sandbox}/"))


def _why_hold(node: str, instance: InspectedInstance, cluster: ClusterKnowledge) -> str | None:
    for key in instance.volumes or ():
        if is_being_replaced(cluster.schedule, key):
            return f"{key} is being moved, restored or saved; see `manor volumes`"
    return why_unwanted(cluster.schedule, node, instance.name, writes_to_host=instance.writes_to_host)


def _find_obstacle(node: str, key: str, inspection: Inspection, cluster: ClusterKnowledge) -> _Obstacle | None:
    """Return why the node must not use a volume, or None.

    Without a leader, another node's word counts only if it is about a later generation than this node knows.
    """
    pin = cluster.pins.get(key)
    label = inspection.assigned.get(key)
    if pin is None and label is not None and key in cluster.schedule.cluster.deleted_volumes:
        return _Obstacle(f"{key} was deleted", label.generation)
    is_later = pin is not None and label is not None and label.generation < pin.generation
    if pin is not None and pin.host != node and (is_later or cluster.schedule):
        return _Obstacle(f"{key} is on {pin.host} now, so the copy on {node} is stale", pin.generation - 1)
    if pin is not None and label is not None and is_later:
        is_recreated = bool(label.id and pin.id) and label.id != pin.id
        if is_recreated or label.generation < pin.oldest_copy:
            return _Obstacle(f"{key} was replaced since {node} last had a schedule", pin.generation - 1)
    if key in inspection.fences:
        return _Obstacle(
            f"it is fenced, because another node may have taken {key} over; it starts when {node} rejoins and still "
            f"has that volume, or when you delete {inspection.fences[key]} there"
        )
    return None


def _describe_source(cluster: ClusterKnowledge) -> Finding:
    if cluster.leader is not None:
        return Finding(Severity.NOTICE, f"checked against the schedule of the leader, {cluster.leader}")
    if cluster.schedule or cluster.pins:
        return Finding(
            Severity.NOTICE, "found no leader; checked against what the other nodes that respond have stored"
        )
    return Finding(Severity.NOTICE, "found no leader, and no other node that knows of a later change")
