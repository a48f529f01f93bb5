"""Spread replicas again after a drain or a failure has crowded them: one instance at a time, new before old.

The extra instance of a move is taken out of the books before placement and put back after it. So placement never sees
a surplus, and a move that is given up loses the new instance, never the old one.

A worker has no extra instance. Its move only stops one, and placement starts it again on the emptiest node.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

from manor.model.reports import Instance
from manor.model.role_state import STABLE_MS, ClusterState, Move, Rebalancing
from manor.model.rules import pacing
from manor.model.rules.node_usage import NodeUsage
from manor.model.rules.nodes import READY, Node
from manor.model.rules.role import RoleRound
from manor.verwalter.scheduler.roles.placement import Placed, Request, find_move

# A node is avoided for this long after a moved instance did not become ready on it.
_RETRY_MS: Final = 3_600_000


@dataclass
class Rebalancer:
    """Moves instances to emptier nodes.

    Call `withdraw` for each role before its placement, `restore` for each daemon after it, and `plan` at the end.
    """

    cluster: ClusterState
    nodes: Mapping[str, Node]
    room: NodeUsage
    now: int
    _crowded: list[tuple[RoleRound, Request]] = field(default_factory=list)
    _continued: Move | None = None

    def withdraw(self, role: RoleRound) -> None:
        """Complete the role's move, give it up, or set its extra instance aside."""
        plan = self.cluster.rebalancing
        if plan is None or plan.move is None or plan.move.role != role.name:
            return
        move = plan.move
        counts = role.state.place.get(move.daemon, {}).get(role.state.slot, {})
        has_started = counts.get(move.target) == move.target_count
        is_valid = (
            _is_movable(role, move.daemon)
            and move.source in counts
            and not _has_written(role, move.daemon, move.source)
            and sum(counts.values()) - int(has_started) == role.wanted[move.daemon]
            and all(_is_usable(self.nodes.get(host)) for host in (move.source, move.target))
        )
        on_target = {move.target: move.target_count}
        has_arrived = has_started and _all_serve(role, move.daemon, on_target, since=move.started_ts)
        if is_valid and (has_arrived or pacing.stops_first(role, move.daemon)):
            _remove_one(counts, move.source)
            role.say(f"{move.daemon}: moved an instance from {move.source} to {move.target}")
            return
        if has_started:
            _remove_one(counts, move.target)
        deadline = move.started_ts + int(role.declaration.update.up_timeout * 1000)
        if is_valid and self.now < deadline:
            self._continued = move
            role.wake(deadline)
        elif is_valid:
            plan.not_before[move.target] = self.now + _RETRY_MS
            role.say(f"{move.daemon}: not ready on {move.target} in time, so the instance stays on {move.source}")

    def restore(self, role: RoleRound, request: Request, placed: Placed) -> None:
        """Add the extra instance of a move that goes on, and note the daemon if it shares a node with itself."""
        slot = role.state.slot
        counts = placed.slots.get(slot, {})
        move = self._continued
        if move is not None and (move.role, move.daemon) == (role.name, request.daemon):
            if find_move(request, slot, counts, self.nodes, self.room, [move.target]) is None:
                self._continued = None
            else:
                counts[move.target] = move.target_count
                self.room.take(move.target, request.needs[slot])
        if max(counts.values(), default=0) > 1 and not placed.unplaced and role.state.update is None:
            self._crowded.append((role, request))

    def plan(self, rounds: Container[str], wake: Callable[[int], None]) -> None:
        """Start the next move, in one of these roles. The state exists only while there is something to move."""
        usable = {host for host, node in self.nodes.items() if _is_usable(node)}
        plan = self.cluster.rebalancing or Rebalancing(not_before_ts=self.now + STABLE_MS)
        plan.move = self._continued
        for host in usable.intersection(plan.unusable):
            plan.not_before[host] = max(plan.not_before.get(host, 0), self.now + STABLE_MS)
        plan.unusable = sorted(self.nodes.keys() - usable)
        plan.not_before = {host: at for host, at in sorted(plan.not_before.items()) if at > self.now}
        crowded = [(role, request) for role, request in self._crowded if role.name in rounds]
        uneven = [(role, request) for role, request in crowded if self._find(role, request, usable)]
        if not uneven and plan.move is None:
            self.cluster.rebalancing = None
            return
        plan.daemons = [f"{role.name}/{request.daemon}" for role, request in uneven]
        self.cluster.rebalancing = plan
        for at in (plan.not_before_ts, *plan.not_before.values()):
            wake(at)
        if plan.move is not None or self.now < plan.not_before_ts:
            return
        for role, request in uneven:
            move = self._find(role, request, usable - plan.not_before.keys())
            counts = role.state.place[request.daemon][role.state.slot]
            is_whole = sum(counts.values()) == role.wanted.get(request.daemon) and counts.keys() <= usable
            if move is not None and is_whole and _all_serve(role, move.daemon, counts):
                plan.move = move
                role.say(f"{move.daemon}: rebalancing from {move.source} to {move.target}")
                wake(self.now + 1)
                return

    def _find(self, role: RoleRound, request: Request, targets: set[str]) -> Move | None:
        counts = role.placed(request.daemon, role.state.slot)
        found = find_move(request, role.state.slot, counts, self.nodes, self.room, targets)
        if found is None or not _is_movable(role, request.daemon) or _has_written(role, request.daemon, found[0]):
            return None
        source, target = found
        return Move(
            role=role.name,
            daemon=request.daemon,
            source=source,
            target=target,
            target_count=counts.get(target, 0) + 1,
            started_ts=self.now,
        )


def _remove_one(counts: dict[str, int], host: str) -> None:
    counts[host] -= 1
    if not counts[host]:
        del counts[host]


def _is_usable(node: Node | None) -> bool:
    return node is not None and node.state == "alive" and node.mode == "active" and node.reported


def _is_movable(role: RoleRound, daemon: str) -> bool:
    """Return whether a daemon may be rebalanced. `find_move` leaves the services with volumes alone."""
    release = role.releases.usable.get(role.state.version)
    process = None if release is None else release.daemons.get(daemon)
    if process is None or not process.rebalance or role.state.update is not None or daemon not in role.wanted:
        return False
    counts = role.placed(daemon, role.state.slot)
    if not all(host in role.nodes for host in counts):
        return False
    writes_to_host = any(instance and instance.writes_to_host for instance in _reported(role, daemon, counts))
    return not writes_to_host and not pacing.keeps_clients_waiting(role, daemon)


def _has_written(role: RoleRound, daemon: str, host: str) -> bool:
    """Return whether a daemon has files outside volumes on a node. Only a drain or failover may delete them."""
    slot = role.state.slot
    names = role.instance_names(daemon, slot, host, role.placed(daemon, slot).get(host, 0))
    layers = (role.nodes[host].layers.get(f"{role.sandbox}/{name}") for name in names)
    return any(layer is not None and not layer.is_unwritten for layer in layers)


def _all_serve(role: RoleRound, daemon: str, counts: Mapping[str, int], *, since: int = 0) -> bool:
    """Return whether all instances serve. An instance that has completed does not: moving it would run it again."""
    if any(instance is None or instance.state != READY for instance in _reported(role, daemon, counts)):
        return False
    return role.ready(daemon, role.state.slot, counts, since=since) == sum(counts.values())


def _reported(role: RoleRound, daemon: str, counts: Mapping[str, int]) -> Iterator[Instance | None]:
    for host, count in counts.items():
        instances = role.nodes[host].instances
        if instances is not None and role.sandbox is not None:
            names = role.instance_names(daemon, role.state.slot, host, count)
            yield from (instances.get(f"{role.sandbox}/{name}") for name in names)
