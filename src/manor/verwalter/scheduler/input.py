"""Build a scheduler's input document from the leader's current knowledge."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from manor.model.reports import Reports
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


def scheduler_input(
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
) -> dict[str, Any]:
    """Build the input of one round; it is not modified afterwards."""
    identity = node.identity
    hosts = {member.id: member.hostname for member in node.membership.members.values()} | {
        identity.id: identity.hostname
    }
    outsiders = {peer.hostname: peer.id for peer in node.membership.outsiders.values()}
    return {
        "now": now_ms,
        "current_host": identity.hostname,
        "current_id": identity.id,
        "cluster": identity.cluster,
        "epoch": node.election.epoch,
        "round": round_number,
        "parents": [parent.data for parent in parents],
        "parent_info": [
            {
                "hash": parent.hash,
                "timestamp": parent.timestamp,
                "origin": parent.origin,
                "epoch": parent.epoch,
                "host": hosts.get(parent.origin),
                **({"restored": True} if restored else {}),
            }
            for parent in parents
        ],
        "actions": dict(actions),
        "runtime": runtime.values,
        "roles_from_releases": node.settings.roles_from_releases,
        "runtime_errors": [{"path": skipped.path, "message": skipped.message} for skipped in runtime.troubles],
        "nodes": nodes_document(node, reports),
        "metrics": dict(metrics),
        "metrics_errors": dict(metrics_errors),
        "partition": partition(node),
        **({"volume_state": _volume_state(node.transport.last_known)} if restored else {}),
        **({"outsiders": outsiders} if outsiders else {}),
        **({"given_up": sorted(node.given_up)} if node.given_up else {}),
    }


def _volume_state(in_force: Envelope | None) -> dict[str, Any]:
    """Return where the volumes are now. Restoring an earlier schedule does not move their data back."""
    data = None if in_force is None else in_force.data
    return {
        key: found_at(data, "state", "_cluster", key) or {}
        for key in ("volumes", "deleted_volumes", "volume_operations")
    }


def partition(node: Node) -> dict[str, Any]:
    membership = node.membership
    total, responsive = 1 + len(membership.known), 1 + len(membership.responsive)
    return {
        "total": total,
        "responsive": responsive,
        "majority": responsive >= needed_votes(total),
        "minority_allowed": node.settings.allow_minority_cluster,
    }


def nodes_document(node: Node, reports: Reports) -> dict[str, Any]:
    """Return all nodes by host name, this one included.

    Of two with one name the living one has it, else the lower id.
    """
    identity = node.identity
    found: dict[str, dict[str, Any]] = {
        identity.hostname: {
            "id": identity.id,
            "name": identity.name,
            "address": identity.host,
            "self": True,
            "state": "alive",
            "silence_ms": 0,
            "errors": node.errors_counted(),
            "report": reports.by_id.get(identity.id),
        }
    }
    for member in sorted(node.membership.members.values(), key=lambda member: member.id):
        entry = _node(member, node, reports)
        owner = found.get(member.hostname)
        if owner is None or (owner["state"] == "dead" and entry["state"] != "dead"):
            found[member.hostname] = entry
        if owner is not None:
            other = entry if found[member.hostname] is owner else owner
            is_former = other["id"] not in node.membership.listed or node.membership.is_called_dead(other["id"])
            if former := [*owner.get("former_ids", ()), *([other["id"]] if is_former else ())]:
                found[member.hostname]["former_ids"] = former
            is_same_machine = owner["self"] or entry["address"] == owner["address"]
            if owner.get("ambiguous") or (is_same_machine and not is_former):
                found[member.hostname]["ambiguous"] = True
    return dict(sorted(found.items()))


def _node(member: Member, node: Node, reports: Reports) -> dict[str, Any]:
    now, since = node.outside.now(), node.leads_since if node.is_leader else float("-inf")
    silence_s = node.membership.silence_s(member.id, now, since)
    return {
        "id": member.id,
        "name": member.name,
        "address": member.address,
        "self": False,
        "state": node.membership.state(member.id, now, since),
        "silence_ms": None if silence_s == float("inf") else int(1000 * silence_s),
        "errors": packet.errors if (packet := node.heard.get(member.id)) is not None else 0,
        "report": reports.by_id.get(member.id),
    }
