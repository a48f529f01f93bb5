"""Which volumes of a role must share a node, and where they are."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from manor.model.declaration import PerNode
from manor.model.role_state import Setup
from manor.model.rules.host_paths import describe_homes, home_nodes
from manor.model.rules.nodes import Node
from manor.model.rules.role import RoleRound
from manor.model.rules.shipped_volumes import binding_volumes
from manor.model.volumes.mounts import unpinned_volumes
from manor.model.volumes.pin import State
from manor.model.volumes.policy import placement


def pinned_hosts(role: RoleRound) -> dict[str, str]:
    """Return the node of each volume that the role uses."""
    pins = {name: role.pins.get(f"{role.sandbox}/{name}") for group in volume_groups(role) for name in group}
    return {name: pin.host for name, pin in pins.items() if pin is not None and pin.state is not State.CHOSEN}


def local_hosts(role: RoleRound) -> Counter[str]:
    """Return how many of the role's volumes each node has or is about to get, apart from those that can fail over."""
    groups = (group for group in volume_groups(role) if not all(is_replicated(role, name) for name in group))
    pins = (role.pins.get(f"{role.sandbox}/{name}") for group in groups for name in group)
    return Counter(pin.host for pin in pins if pin is not None)


def is_replicated(role: RoleRound, volume: str) -> bool:
    """Return whether a volume is declared as replicated, or stays so because nothing is declared."""
    declared = role.declaration.volumes.get(volume)
    if declared is not None:
        return declared.replicated
    pin = role.pins.get(f"{role.sandbox}/{volume}")
    return pin is not None and pin.is_movable


def volume_groups(role: RoleRound) -> list[list[str]]:
    """Return the role's volumes, grouped by having to share a node."""
    per_node = per_node_volumes(role)
    return placement.merge_groups(set(binding_volumes(role, setup)) - per_node for _, setup in setups_of(role))


def setups_of(role: RoleRound) -> Iterator[tuple[str, Setup]]:
    for _, slot in sorted(role.state.slots.items()):
        yield from sorted(slot.commands.items())
        yield from sorted(slot.daemons.items())


def per_node_volumes(role: RoleRound) -> set[str]:
    mounts = [(name, setup.volumes) for name, setup in setups_of(role) if name in role.declaration.daemons]
    return unpinned_volumes(mounts, _per_node_daemons(role))


def unshared_volumes(role: RoleRound) -> set[str]:
    """Return the volumes of which each node writes to its own copy, which includes the shipped ones."""
    setups = (setup for name, setup in setups_of(role) if name in _per_node_daemons(role))
    return per_node_volumes(role).union(*(setup.shipped_volumes for setup in setups))


def _per_node_daemons(role: RoleRound) -> set[str]:
    return {name for name, daemon in role.declaration.daemons.items() if isinstance(daemon.instances, PerNode)}


def why_cannot_run(role: RoleRound, user: str, setup: Setup, node: Node) -> str | None:
    """Return what keeps a service with a volume off a node, apart from its image's delivery and its resources."""
    if user in role.declaration.daemons and (rule := node.unmet(role.declaration.daemons[user].placement.require)):
        return f"{role.name}/{user} requires `{rule}`, which {node.host} does not satisfy"
    if (homes := home_nodes(role, user)) and node.host not in homes:
        return f"{role.name}/{user} cannot leave its node, because {describe_homes(homes)}"
    if not role.can_run(node, setup.image):
        return f"{node.host} is {node.architecture}, and cannot run the image {setup.image}"
    return None
