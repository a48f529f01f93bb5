"""Which daemons occupy the nodes, counting those that their volumes are about to bring there."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping

import msgspec

from manor.model.declaration import Daemon, PerNode, Scaled
from manor.model.role_state import Setup
from manor.model.rules.node_usage import Needs, NodeUsage
from manor.model.rules.nodes import Node, amounts
from manor.model.rules.role import RoleRound
from manor.model.rules.shipped_volumes import binding_volumes


class Resident(msgspec.Struct, frozen=True):
    """The instances of one daemon on one node."""

    role: RoleRound
    daemon: str
    host: str
    needs: Needs  # of all of them


def placed_residents(role: RoleRound) -> Iterator[Resident]:
    for slot, content in role.state.slots.items():
        for daemon, setup in content.daemons.items():
            for host, count in role.state.place.get(daemon, {}).get(slot, {}).items():
                yield _resident(role, daemon, setup, host, count)


def expected_residents(role: RoleRound) -> Iterator[Resident]:
    """Yield the daemons that have yet to start on their volumes' node, perhaps after a dependency or a migration."""
    for daemon, setup in _newest_daemons(role).items():
        pins = (role.pins.get(f"{role.sandbox}/{volume}") for volume in binding_volumes(role, setup))
        host = next((pin.host for pin in pins if pin is not None), None)
        is_there = any(host in counts for counts in role.state.place.get(daemon, {}).values())
        if host is not None and host in role.nodes and not is_there:
            yield _resident(role, daemon, setup, host, _full_count(role, daemon))


def followers(role: RoleRound, volumes: Collection[str], host: str) -> list[Resident]:
    """Return the daemons that would run on a node if these volumes were there."""
    return [
        _resident(role, daemon, setup, host, _full_count(role, daemon))
        for daemon, setup in _newest_daemons(role).items()
        if any(volume in volumes for volume in binding_volumes(role, setup))
    ]


class Occupancy:
    """The residents of all nodes."""

    def __init__(self, roles: Iterable[RoleRound], nodes: Mapping[str, Node]) -> None:
        self._nodes = nodes
        self._residents: dict[str, list[Resident]] = {host: [] for host in nodes}
        for role in roles:
            for resident in (*placed_residents(role), *expected_residents(role)):
                self._residents.get(resident.host, []).append(resident)

    def admits(self, host: str, newcomers: Collection[Resident]) -> bool:
        """Return whether a node can run these daemons as well as its others."""
        names = {(newcomer.role.name, newcomer.daemon) for newcomer in newcomers}
        present = [other for other in self._residents[host] if (other.role.name, other.daemon) not in names]
        usage = NodeUsage(self._nodes)
        for other in present:
            usage.take(host, other.needs)
        for newcomer in newcomers:
            if usage.lacks(host, newcomer.needs) or any(_conflict(newcomer, other) for other in present):
                return False
            usage.take(host, newcomer.needs)
            present.append(newcomer)
        return True


def avoid_each_other(role: RoleRound, daemon: str, other_role: RoleRound, other_daemon: str) -> bool:
    """Return whether `not-with` keeps a daemon away from another, whichever of the two declares it."""
    own_rules = role.declaration.daemons[daemon].placement.not_with
    other_rules = other_role.declaration.daemons[other_daemon].placement.not_with
    if other_role.from_release and other_role.name != role.name:  # a release's rules do not bind other roles
        other_rules = ()
    return _names(own_rules, other_role.name, other_daemon) or _names(other_rules, role.name, daemon)


def _names(rules: Collection[str], role: str, daemon: str) -> bool:
    return role in rules or f"{role}/{daemon}" in rules


def _conflict(newcomer: Resident, other: Resident) -> bool:
    declared = newcomer.role.role.daemons.get(newcomer.daemon)
    other_declared = other.role.role.daemons.get(other.daemon)
    if declared is None or other_declared is None:
        return False
    if _fixed_ports(declared) & _fixed_ports(other_declared):
        return True
    return avoid_each_other(newcomer.role, newcomer.daemon, other.role, other.daemon)


def _fixed_ports(daemon: Daemon) -> set[int]:
    return {ports.first for ports in daemon.ports.values() if ports.first == ports.last}


def _resident(role: RoleRound, daemon: str, setup: Setup, host: str, count: int) -> Resident:
    needs = {resource: amount * count for resource, amount in amounts(setup.cpu, setup.memory).items() if count}
    return Resident(role, daemon, host, needs)


def _newest_daemons(role: RoleRound) -> dict[str, Setup]:
    state = role.state
    slot = state.slot if state.update is None else state.update.growing
    return {daemon: setup for daemon, setup in state.slots[slot].daemons.items() if daemon in role.declaration.daemons}


def _full_count(role: RoleRound, daemon: str) -> int:
    """Return how many instances a daemon with a volume has once nothing holds it back."""
    override = role.state.overrides.get(daemon)
    if daemon in role.state.completed:
        return 0
    if override is not None and override.count is not None:
        return override.count
    match role.declaration.daemons[daemon].instances:
        case PerNode(per_node=count):
            return count
        case Scaled(autoscale=rules):
            return role.state.scaling[daemon].count if daemon in role.state.scaling else rules.min
        case count:
            return count
