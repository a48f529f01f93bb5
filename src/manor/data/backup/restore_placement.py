"""Choose the node for each volume of a restore. No I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from manor.data.backup.choice.facts import ClusterFacts, RestoreRequest
from manor.data.backup.model import BackupSnapshot
from manor.model.volumes.node_copies import node_of_copy


def place_volumes(
    chosen: Mapping[str, BackupSnapshot | None], request: RestoreRequest, facts: ClusterFacts
) -> dict[str, str]:
    """Return the node for each volume.

    A live volume stays on its node. The others join those that they shared a node with, or else the project's others.
    Volumes that were apart return to their nodes if those exist, because constraints may have put them there.
    """
    live_nodes = facts.inventory.live_nodes
    usable = live_nodes - set(facts.draining) or live_nodes
    nodes = {key: facts.pins[key].host for key in chosen if key in facts.pins and facts.condition(key) != "lost"}
    nodes |= {key: facts.pins[key].host for key in chosen if key in facts.pins and facts.pins[key].is_movable}
    nodes |= {key: node_of_copy(key) for key in chosen if node_of_copy(key)}
    for key in chosen:  # a shipped directory goes where its service runs
        if hosts := facts.inventory.unwritten.get(key, set()) & live_nodes:
            nodes[key] = min(hosts)
    origins = {key: snapshot.node for key, snapshot in chosen.items() if snapshot is not None}
    successors = {origins[key]: node for key, node in nodes.items() if key in origins and not node_of_copy(key)}
    homeless = {key: facts.pins[key].host if key in facts.pins else origins[key] for key in chosen if key not in nodes}
    homes = Counter(facts.hosts_of(request.target_of(request.name).partition("/")[0]))
    restored_homes: Counter[str] = Counter()
    for key, origin in sorted(homeless.items(), key=lambda item: item[1] not in usable):
        ruled_out = set(facts.unsuitable.get(key, ())) - {origin}
        suitable = usable - ruled_out or usable
        own = [origin] if key in facts.pins else []
        candidates = [*own, *_fullest_first(homes), origin, *_fullest_first(restored_homes), min(suitable)]
        default = successors.get(origin) or next(host for host in candidates if host in suitable)
        nodes[key] = request.node or _node_of_siblings(key, facts) or default
        restored_homes[nodes[key]] += 1
    return nodes


def _fullest_first(volume_counts: Counter[str]) -> list[str]:
    return [host for host, _ in volume_counts.most_common()]


def _node_of_siblings(key: str, facts: ClusterFacts) -> str | None:
    """Return the node of a live volume that shares a service with `key`, or None."""
    volumes = facts.inventory.volumes
    services = set(volumes[key].users) if key in volumes else set()
    fixed = (name for name, volume in volumes.items() if not (volume.replicated or node_of_copy(name)))
    siblings = (name for name in fixed if services & set(volumes[name].users))
    return next((volumes[name].node for name in siblings if facts.condition(name) == "live"), None)
