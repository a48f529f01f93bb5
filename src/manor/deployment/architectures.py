"""Choose the architecture of a project's images in a cluster that has several, and record it in the release."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from typing import Any

from manor.verwalter.models import NodeInfo
from manor.verwalter.scheduler.roles.nodes import ARCHITECTURE_FACT


def node_architectures(nodes: Mapping[str, NodeInfo]) -> dict[str, str]:
    """Map nodes to architectures. Older nodes report none, and are left out."""
    reported = {name: node.report.machine.get(ARCHITECTURE_FACT) for name, node in nodes.items() if node.report}
    return {name: str(architecture) for name, architecture in reported.items() if architecture}


def choose_architecture(nodes: Mapping[str, str], running: Mapping[str, Any], used: Collection[str]) -> str | None:
    """Keep that of the running release, else take the most common among the `used` nodes, else among all.

    None if there is nothing to choose: all nodes are alike, and the running release has no record.
    """
    counts = Counter(nodes.values())
    recorded = {process.get("architecture") for process in _processes(running)} & counts.keys()
    if len(counts) < 2 and not recorded:
        return None
    in_use = Counter(nodes[name] for name in used if name in nodes)
    return max(sorted(counts), key=lambda name: (name in recorded, in_use[name], counts[name]))


def record_architecture(release: dict[str, Any], architecture: str) -> None:
    for process in _processes(release):
        process["architecture"] = architecture


def describe_restriction(nodes: Mapping[str, str], architecture: str | None) -> str | None:
    excluded = sorted(name for name, other in nodes.items() if architecture not in (None, other))
    if not excluded:
        return None
    return f"a project is built for one architecture, here {architecture}, so it does not run on {', '.join(excluded)}"


def _processes(release: Mapping[str, Any]) -> list[dict[str, Any]]:
    return [process for kind in ("daemons", "commands") for process in (release.get(kind) or {}).values()]
