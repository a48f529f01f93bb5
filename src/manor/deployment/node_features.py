"""Find the nodes that are too old for a command, by their reports."""

from __future__ import annotations

from collections.abc import Sequence

from manor.client.connection import Connection
from manor.config.errors import ManorError
from manor.features import Feature, has_feature
from manor.http.client import Client
from manor.model.responses import NodeInfo


def nodes_without(agent: Client | Connection, feature: Feature) -> list[str]:
    """Return the live nodes whose reports lack a feature. Nodes without a report are left out."""
    nodes = agent.get("/v1/nodes?brief=1", dict[str, NodeInfo])
    reports = {name: node.report for name, node in nodes.items() if node.state != "dead" and node.report}
    return sorted(name for name, report in reports.items() if not has_feature(report, feature))


def require_feature(agent: Client, feature: Feature, purpose: str) -> None:
    if outdated := nodes_without(agent, feature):
        raise ManorError(describe_too_old(outdated, purpose))


def describe_too_old(nodes: Sequence[str], purpose: str) -> str:
    return f"manor on {', '.join(nodes[:5])} is too old {purpose}; upgrade with `manor setup`"
