"""Choose the node of a role's new volumes. A role is down with any node that has one, so they stay together.

Volumes that share a service form a group, and the most constrained group chooses first. Each rule narrows the nodes
that its services can run on, unless it would leave none:

1. A replicated volume needs a node that can attach it.
2. A daemon that may have data in an anonymous volume takes that along only on its own node.
3. All instances of the services fit beside the node's other daemons.
4. The node has the role's other local volumes. It is awaited unless it is dead or draining.
5. It suits the most of the role's groups that are still to choose.
6. Constraints allow another of the role's daemons no other node.
7. The services run there already.

Different roles spread: of the nodes with at least half of the most free disk, those with the fewest other roles'
volumes remain. Then free disk decides, and last a hash.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Sequence
from functools import cached_property
from typing import Final

import msgspec

from manor.model.role_state import Setup
from manor.model.rules.node_usage import NodeUsage, tie_value
from manor.model.rules.nodes import Node, amounts
from manor.model.rules.residents import Occupancy, followers
from manor.model.rules.role import RoleRound
from manor.model.rules.shipped_volumes import hosts_of_sharers, pin_written_volumes, placement_for
from manor.model.rules.volume_groups import is_replicated, local_hosts, setups_of, volume_groups, why_cannot_run
from manor.model.volumes.pin import State, VolumePin

CONFIRM_EVERY_MS: Final = 500


def pin_volumes(
    role: RoleRound,
    pins: dict[str, VolumePin],
    room: NodeUsage,
    *,
    majority: bool,
    deleted: Collection[str] = (),
    neighbors: Collection[RoleRound] = (),
) -> None:
    """Record where the role's volumes are reported, and choose a node for new ones. `neighbors`: the other roles."""
    pin_written_volumes(role, pins)
    placement = placement_for(role, pins, deleted)
    groups = [_Group(role, volumes) for volumes in volume_groups(role)]
    placement.find_existing(volume for group in groups for volume in group.volumes)
    for group in sorted(groups, key=lambda group: len(group.allowed_hosts) if group.is_new else 0):
        choice = _Choice(role, group, groups, room, neighbors)
        placement.pin_group(group.volumes, choice.choose, majority=majority)
        if any(pin.state is State.CHOSEN for pin in group.pins):
            role.wake(role.now + CONFIRM_EVERY_MS)


class _Group(msgspec.Struct, frozen=True, dict=True):
    role: RoleRound
    volumes: Sequence[str]

    @property
    def pins(self) -> list[VolumePin]:
        pins = (self.role.pins.get(f"{self.role.sandbox}/{volume}") for volume in self.volumes)
        return [pin for pin in pins if pin is not None]

    @property
    def is_new(self) -> bool:
        return not self.pins

    @property
    def is_local(self) -> bool:
        return not all(is_replicated(self.role, volume) for volume in self.volumes)

    @cached_property
    def services(self) -> dict[str, Setup]:
        return {name: setup for name, setup in setups_of(self.role) if set(setup.volumes) & set(self.volumes)}

    @cached_property
    def allowed_hosts(self) -> set[str]:
        """The nodes that meet the constraints of all its services, or may do so."""
        return {host for host, node in self.role.nodes.items() if not node.reported or self._allows(node)}

    @cached_property
    def running_hosts(self) -> set[str]:
        places = (self.role.state.place.get(name, {}) for name in self.services)
        return {host for slots in places for counts in slots.values() for host in counts}

    def _allows(self, node: Node) -> bool:
        return not any(why_cannot_run(self.role, name, setup, node) for name, setup in self.services.items())


class _Choice(msgspec.Struct, frozen=True, dict=True):
    """The choice of a node for one new group."""

    role: RoleRound
    group: _Group
    all_groups: Sequence[_Group]
    room: NodeUsage
    neighbors: Collection[RoleRound]

    def choose(self) -> tuple[str | None, str]:
        """Return the best node, or why there is none now."""
        group = self.group
        nodes = list(filter(self._is_candidate, self.role.nodes.values()))
        if any(is_replicated(self.role, volume) for volume in group.volumes):
            nodes = _best(nodes, lambda node: node.can_attach)
        if any(_may_have_anonymous_volumes(self.role, name) for name in group.services):
            nodes = _best(nodes, lambda node: node.host in group.running_hosts)
        nodes = _best(nodes, lambda node: self._admits(node.host, [group]))
        nodes = _best(nodes, lambda node: self._homes[node.host])
        if group.is_local:
            nodes = _best(nodes, self._count_companions)
            nodes = _best(nodes, lambda node: node.host in self._required_hosts)
        nodes = _best(nodes, lambda node: node.host in group.running_hosts)
        ready = [node for node in nodes if _is_active(node) and self._has_images(node)]
        if ready:
            return self._least_used(ready).host, ""
        if nodes and nodes[0].host in self._homes:
            return None, f"the project's other volumes are on {nodes[0].host}, which {_why_not_ready(nodes[0])}"
        return None, f"no active node has the image, labels and resources for {', '.join(group.services)}"

    @cached_property
    def _homes(self) -> Counter[str]:
        return local_hosts(self.role) if self.group.is_local else Counter()

    @cached_property
    def _required_hosts(self) -> set[str]:
        rules = (daemon.placement.require for daemon in self.role.declaration.daemons.values())
        allowed = ([host for host, node in self.role.nodes.items() if not node.unmet(rule)] for rule in rules)
        return {hosts[0] for hosts in allowed if len(hosts) == 1}

    @cached_property
    def _occupancy(self) -> Occupancy:
        others = (role for role in self.neighbors if role is not self.role)
        return Occupancy([self.role, *others], self.role.nodes)

    def _is_candidate(self, node: Node) -> bool:
        """Return whether one instance of each service can run on a node, now or after a wait for it."""
        is_awaited = node.host in self._homes and is_worth_awaiting(node)
        if node.host not in self.group.allowed_hosts or not (_is_active(node) or is_awaited):
            return False
        setups = self.group.services.values()
        need = amounts(sum(setup.cpu or 0 for setup in setups), sum(setup.memory or 0 for setup in setups))
        return node.host in self.group.running_hosts or self.room.lacks(node.host, need) is None

    def _admits(self, host: str, groups: Sequence[_Group]) -> bool:
        volumes = {volume for group in groups for volume in group.volumes}
        return self._occupancy.admits(host, followers(self.role, volumes, host))

    def _count_companions(self, node: Node) -> int:
        """Return how many other new groups could join this one on a node."""
        together = [self.group]
        for other in self.all_groups:
            is_eligible = other is not self.group and other.is_new and node.host in other.allowed_hosts
            if is_eligible and other.is_local and self._admits(node.host, [*together, other]):
                together.append(other)
        return len(together) - 1

    def _has_images(self, node: Node) -> bool:
        return all(node.has_image(self.role.sandbox, setup.image) for setup in self.group.services.values())

    def _least_used(self, nodes: Sequence[Node]) -> Node:
        role = self.role
        shipped = {volume for setup in self.group.services.values() for volume in setup.shipped_volumes}
        sharing = hosts_of_sharers(role, shipped)
        nodes = _best(nodes, lambda node: node.host in sharing)
        free_gib = {node.host: node.sandbox(role.sandbox).free_gib for node in nodes}
        if self.group.is_local:
            enough_gib = max(free_gib.values()) / 2
            owners = {(pin.host, key.partition("/")[0]) for key, pin in role.pins.items() if not pin.is_movable}
            owner_counts = Counter(host for host, _ in owners)
            nodes = _best(nodes, lambda node: free_gib[node.host] >= enough_gib)
            nodes = _best(nodes, lambda node: -owner_counts[node.host])
        nodes = _best(nodes, lambda node: free_gib[node.host])
        return max(nodes, key=lambda node: tie_value(role.name, self.group.volumes[0], node.host))


def _best(nodes: Sequence[Node], score: Callable[[Node], int]) -> list[Node]:
    """Return the nodes with the highest score."""
    scores = [score(node) for node in nodes]
    highest = max(scores, default=0)
    return [node for node, points in zip(nodes, scores, strict=True) if points == highest]


def is_worth_awaiting(node: Node) -> bool:
    """Return whether a node with a role's other volumes is expected to take new ones, now or soon."""
    return node.state != "dead" and node.mode != "drain"


def _is_active(node: Node) -> bool:
    return (node.state, node.mode) == ("alive", "active") and not node.supervisor_stopped


def _why_not_ready(node: Node) -> str:
    if node.state != "alive":
        return "does not respond"
    if node.mode != "active":
        return f"is in maintenance; run `manor node activate {node.host}`"
    if node.supervisor_stopped:
        return "does not run lithos; see `systemctl status lithos` there"
    return "does not have the image yet"


def _may_have_anonymous_volumes(role: RoleRound, daemon: str) -> bool:
    """Return whether a new volume may take over the data of a running daemon. True if that is not known.

    Since format 2, a Compose service has anonymous volumes only with several replicas, and only one can take them over.
    """
    for slot in role.state.place.get(daemon, {}):
        content = role.state.slots.get(slot)
        release = None if content is None else role.releases.usable.get(content.version)
        if content is None or release is None or release.project is None or release.container_format == 1:
            return True
        before = role.role_of(content).daemons.get(daemon)
        after = role.declaration.daemons.get(daemon)
        if before is not None and after is not None and before.instances not in (0, 1) and after.instances in (0, 1):
            return True
    return False
