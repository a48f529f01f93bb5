"""Test the premise of a command that gives up a copy or a node against the evidence. No I/O.

A finding that contradicts the premise is an error, or a hazard if the operator may go on all the same.
`start_plan.py` does the same for `manor node start-services`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import PurePosixPath

from manor.config.display import format_size
from manor.config.findings import Finding, Severity
from manor.data.volume_operations.evidence import Contact, Evidence
from manor.deploy.client.tables import span_ms
from manor.deploy.provision.removal_plan import ClusterView
from manor.host.volumes.stale_writes import CLOCK_SKEW_MS
from manor.model.names import name_instance, name_nodes
from manor.model.views.volumes import VolumeInfo
from manor.model.volumes.policy.copies import left_at


def _describe_copy(evidence: Evidence, key: str) -> str:
    """Return what a running node has said about its copy of a volume."""
    node = evidence.node
    copy = evidence.copy_of(key)
    if evidence.lacks(key):
        return f"{node} has no copy of {key}"
    if copy is None or evidence.inspection is None:
        return f"{node} may have a copy of {key} ({evidence.why_unknown(key)})"
    age = span_ms(max(0, evidence.inspection.now - copy.written_ts))
    details = f"{format_size(copy.size)}, last written {age} ago"
    if copy.is_partial:
        details = f"at least {format_size(copy.size)}, last written at most {age} ago"
    if copy.users:
        details += f", in use by {', '.join(map(name_instance, copy.users))}"
    return f"{node} has a copy of {key} ({details})"


def describe_copies(evidence: Evidence, keys: Collection[str]) -> list[Finding]:
    """Return a finding for each copy that the node could examine."""
    return [
        Finding(Severity.NOTICE, _describe_copy(evidence, key))
        for key in sorted(keys)
        if evidence.copy_of(key) is not None
    ]


def check_copies_lost(
    evidence: Evidence, targets: Mapping[str, str], *, is_member: bool, source: str = ""
) -> Iterator[Finding]:
    """Premise of a restore, load or promotion: the node's copies are lost.

    Args:
        targets: the next node of each volume.
        is_member: the node is alive, and the cluster knows that its copies are missing or half replaced.
        source: of a load. Nothing is given up if that is the copy itself, and nothing uses it.
    """
    node = evidence.node
    if not evidence.is_running:
        risk = f"unless it is off, it may take writes to {', '.join(targets)} that are then lost"
        if is_member:
            yield Finding(Severity.NOTICE, evidence.obstacle)
        else:
            remedy = f"make sure that {node} is switched off, and confirm that with --yes"
            yield Finding(Severity.HAZARD, f"{evidence.obstacle}; {risk}", remedy=remedy)
        return
    for key, target in sorted(targets.items()):
        found = _describe_copy(evidence, key)
        copy = evidence.copy_of(key)
        is_rescued = copy is not None and not copy.users and source.rstrip("/") == f"{node}:{copy.path}"
        if is_member or is_rescued or evidence.lacks(key):
            yield Finding(Severity.NOTICE, found)
            continue
        alternative = f"to keep its writes, bring {node} back into the cluster instead (`manor doctor`)"
        if copy is not None:
            load = f"manor volumes load {key} {node}:{copy.path} --node {target}"
            alternative += f", or run `systemctl stop lithos` there, and then `{load}`"
        remedy = f"switch {node} off and repeat this, or give up its copy with --yes"
        yield Finding(Severity.HAZARD, f"{node} is cut off from the cluster, but running: {found}", remedy=remedy)
        yield Finding(Severity.NOTICE, alternative)


def check_copy_exists(evidence: Evidence, key: str, *, is_needed: bool) -> list[Finding]:
    """Premise of a promotion: the node has the copy. The other stale copies are described for comparison."""
    if is_needed and evidence.lacks(key):
        return [Finding(Severity.ERROR, _describe_copy(evidence, key), remedy="`manor volumes` lists the copies")]
    return describe_copies(evidence, [key])


def check_nodes_gone(view: ClusterView, nodes: Sequence[Evidence], leaders: Mapping[str, str]) -> Iterator[Finding]:
    """Premise of forgetting: these nodes are gone for good. `leaders` has the leader of each that follows one."""
    running = [evidence for evidence in nodes if evidence.contact in (Contact.ROOT, Contact.NO_ROOT)]
    for evidence in nodes:
        yield from _check_node_gone(view, evidence)
    if view.has_majority or not running:
        return
    names = [evidence.node for evidence in running]
    remedy = f"reconnect the nodes (`manor doctor`), or switch {' and '.join(names)} off and repeat this"
    could_lead = 2 * (len(view.nodes) - len(view.running)) > len(view.nodes)
    if leaders:
        node = min(leaders)
        yield Finding(Severity.ERROR, f"the majority is not lost: {node} has a leader, {leaders[node]}", remedy=remedy)
    elif could_lead and 2 * (len(view.running) + len(running)) > len(view.nodes):
        yield Finding(
            Severity.ERROR, f"the majority is not lost: {name_nodes(names, 'is', 'are')} only cut off", remedy=remedy
        )


def _check_node_gone(view: ClusterView, evidence: Evidence) -> Iterator[Finding]:
    node = evidence.node
    keys = local_volumes(view, node)
    if not evidence.is_running:
        risk = f"; unless it is off, it may take writes to {', '.join(keys)} that are then lost" if keys else ""
        yield Finding(Severity.WARNING if keys else Severity.NOTICE, f"{evidence.obstacle}{risk}")
        return
    if evidence.contact is Contact.BARE:
        yield Finding(Severity.NOTICE, f"{node} responds over SSH, but {evidence.obstacle}")
        return
    yield Finding(Severity.WARNING, f"{node} is cut off from the cluster, but running, and so may its containers be")
    remedy = f"bring {node} back into the cluster (`manor doctor`), or switch it off and repeat this"
    if view.has_majority:
        remedy += f", or give up its data with `manor node remove {node} --abandon-volumes`"
    for key in keys:
        yield _refuse_copy(evidence, key, remedy)


def check_nothing_left(view: ClusterView, evidence: Evidence, *, abandons_volumes: bool) -> Iterator[Finding]:
    """Premise of removing a node that cannot move its volumes: it has none, or they are to stay on its disk."""
    node = evidence.node
    remedy = (
        f"{node} cannot hand over a volume now; bring it back into the cluster (`manor doctor`) and repeat this, "
        f"or give up its data with `manor node remove {node} --abandon-volumes`"
    )
    for key in local_volumes(view, node):
        yield _refuse_copy(evidence, key, remedy, is_given_up=abandons_volumes)


def _refuse_copy(evidence: Evidence, key: str, remedy: str, *, is_given_up: bool = False) -> Finding:
    if is_given_up or evidence.lacks(key):
        return Finding(Severity.NOTICE, _describe_copy(evidence, key))
    return Finding(Severity.ERROR, _describe_copy(evidence, key), remedy=remedy)


def local_volumes(view: ClusterView, node: str) -> list[str]:
    """Return the volumes whose current copy is on the node's own disk."""
    return [key for key in view.volumes_on(node) if not view.pins[key].is_movable]


def check_copy_stale(evidence: Evidence, volume: VolumeInfo, live: Evidence | None) -> Iterator[Finding]:
    """Premise of deleting one copy: the volume outlives it, and has all of its writes. `live`: the volume's node."""
    node, key = evidence.node, volume.name
    copy = evidence.copy_of(key)
    pin = evidence.pins[key]
    promote = f"manor volumes promote {key} {node}"
    if not volume.replicated and (volume.lost or (live is not None and live.lacks(key))):
        remedy = f"use it with `{promote}`, or first fill the volume with `manor volumes load {key} SOURCE --node NODE`"
        lost = f"the live copy of {key} on {volume.node} is lost"
        if volume.protection.full_backup_ts is None and volume.copies == [node]:
            yield Finding(Severity.ERROR, f"{lost}, and no full backup or other copy would be left", remedy=remedy)
        else:
            yield Finding(Severity.HAZARD, f"{lost}, and only a backup or other copy would be left")
    if copy is None:
        return
    departure = left_at(pin, node)
    if copy.generation is not None and copy.generation > pin.generation:
        label = PurePosixPath(copy.path).with_name(".labels") / PurePosixPath(copy.path).name
        load = f"manor volumes load {key} {node}:{copy.path}"
        yield Finding(
            Severity.ERROR,
            f"the copy of {key} on {node} is newer than the live one: the cluster has missed a move or a restore",
            remedy=f"use it with `{load}`, or to delete it all the same, first delete {label} there",
        )
    elif departure is not None and copy.written_ts > departure + CLOCK_SKEW_MS:
        text = f"{key} was written to on {node} after it had left that node, and the live copy lacks those writes"
        yield Finding(Severity.HAZARD, f"{text}; first download it with `manor volumes save {key} --node {node}`")


def check_copies_unused(evidence: Evidence, keys: Collection[str]) -> Iterator[Finding]:
    """Premise of deleting volumes whose node counts as dead: nothing uses them there."""
    node = evidence.node
    for key in sorted(keys):
        copy = evidence.copy_of(key)
        if copy is not None and copy.users:
            remedy = f"bring {node} back into the cluster (`manor doctor`), or switch it off and repeat this"
            yield Finding(Severity.ERROR, f"{node} is cut off from the cluster, but still uses {key}", remedy=remedy)
