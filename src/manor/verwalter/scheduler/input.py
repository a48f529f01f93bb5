"""Build a scheduler's input from the leader's current knowledge."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from msgspec import UNSET
from msgspec.structs import replace

from manor.model.reports import Reports
from manor.model.round_input import InputNode, InputPartition, ParentInfo, RoundInput, SkippedFile
from manor.model.schedule import Envelope, found_at
from manor.verwalter.election.leader_election import needed_votes
from manor.verwalter.election.node import Node
from manor.verwalter.metadata import Tree
from manor.verwalter.storage import Member

CLOCK_AHEAD_MAX_MS: Final = 3_600_000


def moment(wall_ms: int, parents: Sequence[Envelope]) -> tuple[int, str | None]:
    """Return a round's `now`, and a warning. It never precedes the newest parent, unless that is over an hour ahead."""
    newest_ms = max((parent.timestamp for parent in parents), default=0)
    if newest_ms - wall_ms > CLOCK_AHEAD_MAX_MS:
        return wall_ms, f"the newest schedule is {(newest_ms - wall_ms) // 60_000} minutes ahead of this node's clock"
    return max(wall_ms, newest_ms), None


def build_input(
    node: Node,
    reports: Reports,
    runtime: Tree,
    *,
    now_ms: int,
    parents: Sequence[Envelope],
    restored: bool,
    actions: Mapping[str, Any],
    round_number: int,
    metrics: Mapping[str, Any],
    metrics_errors: Mapping[str, str],
) -> RoundInput:
    """Build the input of one round; it is not modified afterwards."""
    identity = node.identity
    hosts = {member.id: member.hostname for member in node.membership.members.values()} | {
        identity.id: identity.hostname
    }
    outsiders = {peer.hostname: peer.id for peer in node.membership.outsiders.values()}
    return RoundInput(
        now=now_ms,
        current_host=identity.hostname,
        current_id=identity.id,
        cluster=identity.cluster,
        epoch=node.election.epoch,
        round=round_number,
        parents=[parent.data for parent in parents],
        parent_info=[
            ParentInfo(
                hash=parent.hash,
                timestamp=parent.timestamp,
                origin=parent.origin,
                epoch=parent.epoch,
                host=hosts.get(parent.origin),
                restored=restored or UNSET,
            )
            for parent in parents
        ],
        actions=dict(actions),
        runtime=runtime.values,
        roles_from_releases=node.settings.roles_from_releases,
        runtime_errors=[SkippedFile(skipped.path, skipped.message) for skipped in runtime.troubles],
        nodes=list_members(node, reports),
        metrics=dict(metrics),
        metrics_errors=dict(metrics_errors),
        partition=describe_partition(node),
        volume_state=_volume_state(node.transport.last_known) if restored else UNSET,
        outsiders=outsiders or UNSET,
        given_up=sorted(node.given_up) or UNSET,
    )


def _volume_state(in_force: Envelope | None) -> dict[str, Any]:
    """Return where the volumes are now. Restoring an earlier schedule does not move their data back."""
    data = None if in_force is None else in_force.data
    return {
        key: found_at(data, "state", "_cluster", key) or {}
        for key in ("volumes", "deleted_volumes", "volume_operations", "quiet_copies")
    }


def describe_partition(node: Node) -> InputPartition:
    membership = node.membership
    total, responsive = 1 + len(membership.known), 1 + len(membership.responsive)
    return InputPartition(
        total=total,
        responsive=responsive,
        majority=responsive >= needed_votes(total),
        minority_allowed=node.settings.allow_minority_cluster,
    )


def list_members(node: Node, reports: Reports) -> dict[str, InputNode]:
    """Return all nodes by host name, this one included."""
    identity = node.identity
    found = {
        identity.hostname: InputNode(
            id=identity.id,
            name=identity.name,
            address=identity.host,
            is_self=True,
            state="alive",
            silence_ms=0,
            errors=node.errors_counted(),
            report=reports.latest.get(identity.id),
        )
    }
    for member in sorted(node.membership.members.values(), key=lambda member: member.id):
        entry = _node(member, node, reports)
        owner = found.get(member.hostname)
        found[member.hostname] = entry if owner is None else _merge_namesakes(owner, entry, node)
    return dict(sorted(found.items()))


def _merge_namesakes(first: InputNode, second: InputNode, node: Node) -> InputNode:
    """Return the member that gets a shared host name: the living one, or else the first."""
    owner, other = (second, first) if first.state == "dead" and second.state != "dead" else (first, second)
    is_former = other.id not in node.membership.listed or node.membership.is_called_dead(other.id)
    former_ids = [*(first.former_ids or ()), *([other.id] if is_former else ())]
    is_same_machine = first.is_self or first.address == second.address
    is_ambiguous = first.ambiguous or (is_same_machine and not is_former)
    return replace(owner, former_ids=former_ids or UNSET, ambiguous=is_ambiguous or UNSET)


def _node(member: Member, node: Node, reports: Reports) -> InputNode:
    now, since = node.outside.now(), node.leads_since if node.is_leader else float("-inf")
    silence_s = node.membership.silence_s(member.id, now, since)
    return InputNode(
        id=member.id,
        name=member.name,
        address=member.address,
        is_self=False,
        state=node.membership.state(member.id, now, since),
        silence_ms=None if silence_s == float("inf") else int(1000 * silence_s),
        errors=packet.errors if (packet := node.heard.get(member.id)) is not None else 0,
        report=reports.latest.get(member.id),
    )
