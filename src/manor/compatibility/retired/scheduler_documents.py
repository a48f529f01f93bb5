"""The scheduler's input and output as documents."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from msgspec import to_builtins

from manor.compatibility.retired.report_documents import as_member
from manor.compatibility.retired.schedule_readers import count_of, entries
from manor.model.reports import Reports
from manor.model.rules.role import RoleRound
from manor.model.schedule import Envelope
from manor.verwalter.election.node import Node
from manor.verwalter.metadata import Tree
from manor.verwalter.scheduler.endpoints import seen
from manor.verwalter.scheduler.indirect_reports import current_report
from manor.verwalter.scheduler.input import build_input, describe_partition, list_members
from manor.verwalter.scheduler.roles.jobs import describe_job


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
    built = build_input(
        node,
        reports,
        runtime,
        now_ms=now_ms,
        parents=parents,
        restored=restored,
        actions=actions,
        round_number=round_number,
        metrics=metrics,
        metrics_errors=metrics_errors,
    )
    return dict(to_builtins(built))


def nodes_document(node: Node, reports: Any) -> dict[str, Any]:
    members = list_members(node, Reports())
    return {host: to_builtins(member) | {"report": reports.by_id.get(member.id)} for host, member in members.items()}


def partition(node: Node) -> dict[str, Any]:
    return dict(to_builtins(describe_partition(node)))


def describe(role: RoleRound, name: str, schedule: str | None) -> dict[str, Any]:
    return dict(to_builtins(describe_job(role, name, schedule)))


def own_report(node: Node, reports: Reports) -> dict[str, Any]:
    return dict(to_builtins(current_report(node, reports)))


def counted(data: Mapping[str, Any], nodes: Mapping[str, Any]) -> dict[str, dict[str, int]]:
    """Count each role's wanted and ready instances."""
    by_role = {
        name: {"wanted": sum((role.get("unplaced") or {}).values()), "ready": 0}
        for name, role in (data.get("roles") or {}).items()
    }
    for role, host, name, entry in entries(data):
        sandbox = (data["roles"].get(role) or {}).get("sandbox", role) if role in by_role else role
        counts = by_role.setdefault(role, {"wanted": 0, "ready": 0})
        counts["wanted"] += count_of(entry)
        counts["ready"] += sum(
            _is_up(nodes.get(host) or {}, sandbox, f"{name}.{number}") for number in range(count_of(entry))
        )
    return by_role


def _is_up(node: Mapping[str, Any], sandbox: str | None, name: str) -> bool:
    """Return whether an instance is ready, or has completed."""
    instances = (node.get("report") or {}).get("instances") or {}
    return (
        seen(as_member(node), sandbox, name)[1] is True
        or instances.get(f"{sandbox}/{name}", {}).get("state") == "completed"
    )
