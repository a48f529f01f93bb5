"""Decide which backups of the nodes' own copies a restore covers; see `model/volumes/node_copies.py`. No I/O."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from manor.data.backup.choice.facts import ClusterFacts, RestorePlan, RestoreRequest, RestoreStep
from manor.data.backup.history import UnclearChoice
from manor.model.volumes.node_copies import copy_on, node_of_copy, shared_name


def without_homeless_copies(
    sources: Collection[str], request: RestoreRequest, facts: ClusterFacts, plan: RestorePlan
) -> list[str]:
    """Return the volumes that have a place to go, and name the others in the plan. Raises UnclearChoice if none has.

    A copy goes back to its own node. Only the user can say which other node should get it instead.
    """
    obstacles = {source: _find_obstacle(source, request, facts) for source in sorted(sources)}
    kept = [source for source, obstacle in obstacles.items() if not obstacle]
    for source, obstacle in obstacles.items():
        if not obstacle:
            continue
        if not kept:
            raise UnclearChoice(f"{source} cannot be restored {obstacle}")
        is_expected = request.scope == "lost" or shared_name(source) in map(shared_name, kept)
        (plan.warnings if is_expected else plan.hazards).append(f"{source} is not restored {obstacle}")
    return kept


def _find_obstacle(source: str, request: RestoreRequest, facts: ClusterFacts) -> str:
    target = request.target_of(source)
    node, shared = node_of_copy(target), shared_name(target)
    if node and node not in facts.inventory.live_nodes:
        into = f" -p {request.into}" if request.into else ""
        command = f"manor backup restore {source}{into} --node NODE"
        return f"on {node}, which is not a live node; `{command}` replaces another node's copy with it"
    if node and shared in facts.pins and facts.pins[shared].host == node:
        return f"on {node}, whose copy has become the volume {shared}; name it with -p to get it in another project"
    return ""


def require_own_directories(steps: Sequence[RestoreStep]) -> None:
    """Raise UnclearChoice if a volume and a node's copy of that name would both be restored to that node."""
    copies = {step.volume for step in steps if node_of_copy(step.volume)}
    for step in steps:
        if (copy := copy_on(step.volume, step.node)) in copies - {step.volume}:
            raise UnclearChoice(f"{step.volume} and {copy} have the same directory; restore the volumes one by one")
