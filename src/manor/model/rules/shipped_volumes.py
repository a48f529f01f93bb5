"""Volumes that start as a copy of a release's files. They have no node until a service writes there.

Each node makes its own copy, and reports it only once it was written to. The volume is then pinned to that node like
any other, and its services follow.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from manor.model.declaration import PerNode
from manor.model.role_state import Setup
from manor.model.rules.role import RoleRound
from manor.volumes.pin import VolumePin
from manor.volumes.policy.placement import Placement


def binding_volumes(role: RoleRound, setup: Setup) -> list[str]:
    """Return the volumes that decide where a daemon or command runs.

    One that is pinned elsewhere than the others is left out: a directory that the service may only read must not keep
    it from running. A replicated volume is no obstacle, because it follows the others.
    """
    names = list(setup.volumes)
    for name in setup.shipped_volumes:
        pin = role.pins.get(f"{role.sandbox}/{name}")
        if pin is not None and _fixed_hosts(role, names) <= {pin.host} and not _is_per_node(role, setup):
            names.append(name)
    return names


def pin_written_volumes(role: RoleRound, pins: dict[str, VolumePin]) -> None:
    setups = [setup for setup in _setups(role) if not _is_per_node(role, setup)]
    for name in sorted({name for setup in setups for name in setup.shipped_volumes}):
        placement_for(role, pins, role.deleted_volumes).pin_if_written(name, hosts_of_sharers(role, [name]))


def placement_for(role: RoleRound, pins: dict[str, VolumePin], deleted: Collection[str]) -> Placement:
    generations = {key: role.deleted_volumes.get(key, 0) for key in deleted}
    return Placement(
        sandbox=role.sandbox,
        pins=pins,
        unpinned=role.unpinned,
        nodes=role.nodes,
        deleted=generations,
        now=role.now,
        say=role.say,
    )


def hosts_of_sharers(role: RoleRound, shipped: Collection[str]) -> set[str]:
    """Return the nodes to which the services with these shipped volumes are pinned."""
    services = (setup for setup in _setups(role) if not set(setup.shipped_volumes).isdisjoint(shipped))
    return _hosts(role, (name for setup in services for name in (*setup.volumes, *setup.shipped_volumes)))


def _hosts(role: RoleRound, names: Iterable[str]) -> set[str]:
    return {pin.host for name in names if (pin := role.pins.get(f"{role.sandbox}/{name}")) is not None}


def _fixed_hosts(role: RoleRound, names: Iterable[str]) -> set[str]:
    pins = (role.pins.get(f"{role.sandbox}/{name}") for name in names)
    return {pin.host for pin in pins if pin is not None and not pin.is_movable}


def _setups(role: RoleRound) -> list[Setup]:
    return [setup for slot in role.state.slots.values() for setup in (*slot.daemons.values(), *slot.commands.values())]


def _is_per_node(role: RoleRound, setup: Setup) -> bool:
    """Return whether the setup belongs to a `per-node` daemon, which keeps a copy on each node."""
    per_node = [name for name, daemon in role.declaration.daemons.items() if isinstance(daemon.instances, PerNode)]
    return any(slot.daemons.get(name) == setup for name in per_node for slot in role.state.slots.values())
