"""Give a pin to each copy of a volume that no other pin covers, so that it is backed up and can be restored.

These are the volumes of `per-node` daemons, also of removed ones. Such a pin follows its node's report: it places no
daemon, and a node that has lost its copy starts with a new one. See `manor.model.volumes.node_copies`.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from manor.model.protocol import UNSTATED_PROTOCOL
from manor.model.role_state import ClusterState
from manor.model.rules.nodes import Node
from manor.model.rules.role import RoleRound
from manor.model.rules.volume_groups import unshared_volumes
from manor.model.volumes.node_copies import copy_on, node_of_copy, shared_name
from manor.model.volumes.operation import running_on
from manor.model.volumes.policy.copies import is_gone
from manor.model.volumes.transitions import Event, advance, create


def pin_node_copies(cluster: ClusterState, roles: Collection[RoleRound], nodes: Mapping[str, Node], now: int) -> None:
    pins = cluster.volumes

    def is_covered(key: str, host: str) -> bool:
        return key in pins and pins[key].host == host

    for key, pin in [(key, pin) for key, pin in pins.items() if node_of_copy(key)]:
        is_idle = pin.lock is None and running_on([key], cluster.volume_operations) is None
        if is_idle and (is_gone(key, pin, nodes) or is_covered(shared_name(key), pin.host)):
            del pins[key]
    unshared = {f"{role.sandbox}/{name}" for role in roles for name in unshared_volumes(role)}
    # A node that an upgrade has yet to reach would report failed backups for such a name.
    reporting = [node for node in nodes.values() if node.state == "alive" and node.protocol != UNSTATED_PROTOCOL]
    for node in reporting:
        for key in (f"{sandbox}/{name}" for sandbox, facts in node.sandboxes.items() for name in facts.volumes or ()):
            is_stale = key not in unshared and (key in pins or key in cluster.deleted_volumes)
            own = copy_on(key, node.host)
            if not (is_stale or own in pins or is_covered(key, node.host)):
                pins[own] = advance(create(own, node.host, now), Event.REPORTED)
