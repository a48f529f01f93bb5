"""Volumes that start as a copy of a release's files. They have no node until a service writes there.

Each node makes its own copy, and reports it only once it was written to. The volume is then pinned to that node like
any other, and its services follow. So that no write goes to another copy, all that may write start on one node.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable

from manor.model.declaration import PerNode
from manor.model.role_state import Setup
from manor.model.rules.role import RoleRound
from manor.model.volumes.pin import VolumePin
from manor.model.volumes.policy.placement import Placement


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


def unwritten_volumes(role: RoleRound, service: str) -> set[str]:
    """Return the shipped volumes without a node that a daemon or command may write to."""
    names: set[str] = set()
    for slot, contents in role.state.slots.items():
        setup = contents.daemons.get(service) or contents.commands.get(service)
        if setup is not None and setup.shipped_volumes and not _is_per_node(role, setup):
            record = role.release_in(slot).services.get(service)
            names |= set(setup.shipped_volumes) - (set() if record is None else record.read_only_volumes)
    return {name for name in names if f"{role.sandbox}/{name}" not in role.pins}


def node_of_writers(role: RoleRound, volumes: set[str]) -> str | None:
    """Return the active node that runs most of what may write to these unwritten volumes, if any does."""
    counts = Counter[str]()
    for daemon, slots in role.state.place.items():
        for placed in slots.values() if volumes & unwritten_volumes(role, daemon) else ():
            counts.update(placed)
    counts.update(run.host for run in role.state.runs.values() if volumes & unwritten_volumes(role, run.command))
    nodes = (role.nodes[host] for host in sorted(counts) if host in role.nodes)
    active = [node.host for node in nodes if (node.state, node.mode) == ("alive", "active")]
    return max(active, key=counts.__getitem__, default=None)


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
