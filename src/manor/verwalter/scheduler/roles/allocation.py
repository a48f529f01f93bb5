"""How many instances each daemon of a role should have, and handing those counts to `placement.py`."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import cached_property

from manor.model.declaration import Daemon, PerNode, Scaled
from manor.model.role_state import Override, Scaling
from manor.model.rules import pacing
from manor.model.rules.host_paths import describe_homes, home_nodes, host_paths
from manor.model.rules.node_usage import Needs, NodeUsage
from manor.model.rules.nodes import Node, amounts
from manor.model.rules.residents import avoid_each_other, expected_residents
from manor.model.rules.role import RoleRound
from manor.model.rules.shipped_volumes import node_of_writers, unwritten_volumes
from manor.model.rules.starts import has_waited_for_start
from manor.model.rules.volume_groups import local_hosts
from manor.model.rules.waits import Wait, WaitKind
from manor.verwalter.scheduler.roles import completion, volumes
from manor.verwalter.scheduler.roles.autoscaling import next_step_at, scale
from manor.verwalter.scheduler.roles.database_stores import home_node
from manor.verwalter.scheduler.roles.first_runs import record_first_runs
from manor.verwalter.scheduler.roles.first_version import needed_first
from manor.verwalter.scheduler.roles.layers import find_layers, record_vacancies
from manor.verwalter.scheduler.roles.placement import (
    Budget,
    Counts,
    Homes,
    Layers,
    Placed,
    Request,
    exclusion,
    place,
    place_on,
)
from manor.verwalter.scheduler.roles.ports import PortAllocator
from manor.verwalter.scheduler.roles.rebalancing import Rebalancer


@dataclass(frozen=True)
class Allocator:
    """The resources that all roles compete for in one round."""

    rounds: Mapping[str, RoleRound]
    nodes: Mapping[str, Node]
    room: NodeUsage
    budget: Budget
    ports: PortAllocator
    majority: bool
    rebalancer: Rebalancer | None = None
    # This has the role and name of each daemon that has been placed so far.
    _placed: set[tuple[str, str]] = field(default_factory=set, init=False)

    @cached_property
    def _with_rules(self) -> list[str]:
        """Return the roles that use `not-with`. Declarations no longer change once placement has started."""
        return [
            name for name, one in self.rounds.items() if any(d.placement.not_with for d in one.role.daemons.values())
        ]

    def count(self, role: RoleRound) -> None:
        """Set the wanted count of each daemon. Before the first migrations, only their dependencies run."""
        role.wanted, role.hosts, role.held_back = {}, {}, set()
        starting = role.declaration.daemons.keys() if role.state.preparing_ts is None else needed_first(role)
        for key, daemon in role.declaration.daemons.items():
            self._settle_count(role, key, daemon, starts=key in starting and not role.is_kept_quiet(key))

    def place(self, role: RoleRound) -> dict[str, Placed]:
        state, daemons = role.state, role.declaration.daemons
        if self.rebalancer is not None:
            self.rebalancer.withdraw(role)
        state.place = {key: slots for key, slots in state.place.items() if key in daemons}
        state.completed = {key: record for key, record in state.completed.items() if key in daemons}
        state.ports = {key: slots for key, slots in state.ports.items() if key in daemons}
        return {key: self._place(role, key, daemon) for key, daemon in daemons.items()}

    def _settle_count(self, role: RoleRound, key: str, daemon: Daemon, *, starts: bool) -> None:
        override = role.state.overrides.get(key, Override(count=None, ts=0))
        by = f"set by {override.by or 'an operator'}"
        stopped = not starts or (not self.majority and role.declaration.in_minority == "stop")
        match daemon.instances:
            case PerNode(per_node=count):
                count = 0 if stopped else count if override.count is None else override.count
                busy = self.busy_hosts() if any(node.mode == "drain" for node in self.nodes.values()) else set()
                hosts = [node.host for node in self.nodes.values() if self._belongs_to(daemon, node, busy)]
                hosts = [host for host in hosts if role.can_run_daemon(self.nodes[host], key)]
                if not stopped:
                    hosts = completion.without_completed_nodes(role, key, hosts, count)
                role.hosts[key] = dict.fromkeys(hosts, count)
                role.why[key] = by if override.count is not None else f"{count} on each node"
            case Scaled(autoscale=rules):
                state = role.state.scaling.get(key, Scaling(count=max(rules.min, 0)))
                load = role.load(f"{key}.scale")
                trouble = role.troubles.get(f"{role.name}.{key}.scale")
                # `auto` resumes from the operator's count, which avoids a sudden scale-down.
                if override.count is not None:
                    state = Scaling(count=min(max(override.count, rules.min), rules.max))
                elif not stopped and not completion.is_completed(role, key):
                    state = scale(rules, state, load, role.now, complete=trouble is None)
                    if (at := next_step_at(rules, state)) is not None:
                        role.wake(at)
                    if state.count != role.state.scaling.get(key, state).count:
                        role.say(f"{key}: load {load:g}, scaling to {state.count}")
                role.state.scaling = {**role.state.scaling, key: state}
                role.wanted[key] = 0 if stopped else state.count if override.count is None else override.count
                told = "unknown" if load is None else f"{round(load, 2):g}; one instance takes {rules.target:g}"
                role.why[key] = by if override.count is not None else f"load {told}{f'; {trouble}' if trouble else ''}"
            case int(count):
                role.wanted[key] = 0 if stopped else count if override.count is None else override.count
                role.why[key] = by if override.count is not None else "declared"
        if stopped:
            role.held_back.add(key)
            role.why[key] = "a quiet copy" if role.is_kept_quiet(key) else role.waits_for or "no majority here"
        elif key in role.wanted:
            role.wanted[key] = completion.without_completed(role, key, role.wanted[key])

    def _belongs_to(self, daemon: Daemon, node: Node, busy: set[str]) -> bool:
        """Return whether a `per-node` daemon runs on a node.

        A draining node keeps it until all other instances are gone.
        """
        if node.state == "dead" or node.mode == "maintenance":
            return False
        if node.reported and node.unmet(daemon.placement.require) is not None:
            return False
        return node.mode == "active" or (node.host in busy and not node.leaves_at_once)

    def busy_hosts(self) -> set[str]:
        """Return the nodes that have instances other than `per-node` ones."""
        return {
            host
            for role in self.rounds.values()
            for key, slots in role.state.place.items()
            if key in role.declaration.daemons and not isinstance(role.declaration.daemons[key].instances, PerNode)
            for counts in slots.values()
            for host in counts
        }

    def _place(self, role: RoleRound, key: str, daemon: Daemon) -> Placed:
        state = role.state
        self._placed.add((role.name, key))
        before, layers = state.place.get(key, {}), find_layers(role, key)
        if not before and (dependency := _awaited_dependency(role, key)) is not None:
            role.wait = Wait(WaitKind.DEPENDENCY, dependency, key)
            role.why[key] = role.wait.describe(role.name)
            return Placed({})
        kept = {slot: role.placed(key, slot, in_maintenance=True) for slot in before}
        if key in role.hosts:
            wanted_on = {
                slot: {host: n for host, n in counts.items() if not completion.has_left_node(role, key, slot, host)}
                for slot, counts in pacing.counts_on_nodes(role, key).items()
            }
            request = self._request(role, key, daemon, {slot: sum(one.values()) for slot, one in wanted_on.items()})
            placed = place_on(request, wanted_on, before, self.nodes, self.room, volumes.find_busy_copies(role, key))
        else:
            role.wanted[key] = max(0, role.wanted[key] - sum(sum(one.values()) for one in kept.values()))
            request = self._request(role, key, daemon, pacing.counts(role, key))
            moving = {slot: role.placed(key, slot) for slot in before}
            if self._may_return_home(role, request):
                moving, request = {}, replace(request, layers=Layers())
            placed = self._place_counted(role, key, request, moving)
            if request.in_place and len(request.wanted) == 1 and request.locations[state.slot] is None:
                self._stop_before_moving(role, request, role.placed(key, state.slot), placed)
            if self.rebalancer is not None:
                self.rebalancer.restore(role, request, placed)
        is_held_back = key in state.slots[state.slot].daemons and sum(request.wanted.values()) < role.total(key)
        # Without a wait, the role would look complete, with 0 of 0 instances ready.
        if is_held_back and state.update is None:
            role.wait = role.wait or Wait(WaitKind.OLD_STOP, key)
        for slot, counts in kept.items():
            for host, count in counts.items():
                placed.slots.setdefault(slot, {})[host] = count
        self.ports.give(role, key, placed)
        slots = {slot: dict(sorted(counts.items())) for slot, counts in sorted(placed.slots.items()) if counts}
        state.place = {
            **{name: one for name, one in state.place.items() if name != key},
            **({key: slots} if slots else {}),
        }
        state.place = dict(sorted(state.place.items()))
        record_vacancies(role, key, layers)
        record_first_runs(role, key)
        if key not in role.hosts:
            _record_departures(role, key, before)
        return placed

    def _may_return_home(self, role: RoleRound, request: Request) -> bool:
        """Return whether a database was refused on another node than that of its directory, which can take it again."""
        state = role.state
        home = home_node(role, request.daemon)
        if home is None or home not in self.nodes:
            return False
        if request.daemon not in state.without_data or state.update is not None:
            return False
        is_eligible = exclusion(request, self.nodes[home], state.slot) is None
        return is_eligible and not self.room.lacks(home, request.needs[state.slot])

    def _place_counted(self, role: RoleRound, key: str, request: Request, before: Mapping[str, Counts]) -> Placed:
        """Place a daemon that has a cluster-wide count.

        Draining nodes are emptied like a rolling update, with their instances as the old version.
        """
        slot = role.state.slot
        leaving = {
            host: count
            for host, count in before.get(slot, {}).items()
            if host in self.nodes and self.nodes[host].mode == "drain" and not self.nodes[host].leaves_at_once
        }
        if (
            leaving.keys() <= set(request.tied_to)
            or role.state.update is not None
            or request.locations[slot] is not None
        ):
            return place(request, before, self.nodes, self.room, self.budget)
        settings, wanted = role.declaration.update, request.wanted[slot]
        staying = {host: count for host, count in before[slot].items() if host not in leaving}
        ready = role.ready(key, slot, staying, since=role.state.version_ts)
        grows, shrinks = pacing.pace(
            wanted,
            sum(staying.values()),
            sum(leaving.values()),
            wanted,
            ready,
            surge=(settings.max_surge or settings.batch).of(wanted),
            unavailable=settings.max_unavailable.of(wanted),
        )
        # Each extra instance would stop an old one, so the next batch waits until the last one is ready.
        if request.in_place and ready + sum(leaving.values()) < wanted:
            grows = min(grows, max(sum(staying.values()), wanted - shrinks))
        kept: Counts = {}
        for host, count in sorted(leaving.items()):
            kept[host] = min(count, shrinks - sum(kept.values()))
            self.room.take(host, request.needs[slot], kept[host])
        with self._without_evicting(is_needed=bool(request.needs[slot]) and grows > sum(staying.values())):
            placed = place(replace(request, wanted={slot: grows}), {slot: staying}, self.nodes, self.room, self.budget)
        placed.slots[slot] |= {host: count for host, count in kept.items() if count}
        return placed

    def _stop_before_moving(self, role: RoleRound, request: Request, before: Counts, placed: Placed) -> None:
        """Keep a stop-first daemon within its count while instances change nodes.

        An instance leaves a draining node only once placement has found another. It starts there after it has exited.
        """
        key, slot = request.daemon, role.state.slot
        counts, wanted = placed.slots[slot], request.wanted[slot]
        added = {host: count - before.get(host, 0) for host, count in counts.items() if count > before.get(host, 0)}
        if not added:
            return

        def remove(candidates: Counts, total: int) -> None:
            for host, count in sorted(candidates.items()):
                removed = max(0, min(count, total))
                total -= removed
                self.room.take(host, request.needs[slot], -removed)
                counts[host] -= removed
                if not counts[host]:
                    del counts[host]

        draining = {host: count for host, count in counts.items() if self.nodes[host].mode == "drain"}
        remove(draining, sum(counts.values()) - wanted)
        alive = (host for host, node in self.nodes.items() if node.state != "dead")
        running = sum(
            max(before.get(host, 0), role.lingering(key, slot, host)) for host in alive if host in role.state.hosts
        )
        starting = {host: count - _count_survivors(role, key, host, before, counts) for host, count in added.items()}
        if any(starting.values()) and (excess := running + sum(starting.values()) - wanted) > 0:
            remove(starting, excess)
            role.wait = role.wait or Wait(WaitKind.OLD_STOP, key)

    @contextmanager
    def _without_evicting(self, *, is_needed: bool) -> Iterator[None]:
        """Reserve the room of the daemons that are placed later: an instance that still runs has no priority."""
        reserved = list(self._later_instances()) if is_needed else []
        for host, needs, count in reserved:
            self.room.take(host, needs, count)
        try:
            yield
        finally:
            for host, needs, count in reserved:
                self.room.take(host, needs, -count)

    def _later_instances(self) -> Iterator[tuple[str, Needs, int]]:
        for name, role in self.rounds.items():
            for slot, content in role.state.slots.items():
                for key, setup in content.daemons.items():
                    if (name, key) not in self._placed:
                        needs = amounts(setup.cpu, setup.memory)
                        yield from ((host, needs, count) for host, count in role.placed(key, slot).items())

    def _request(self, role: RoleRound, key: str, daemon: Daemon, wanted: Mapping[str, int]) -> Request:
        setups = {slot: role.state.slots[slot].daemons.get(key) for slot in wanted}
        locations = {slot: volumes.locate_daemon(role, key, slot) for slot in wanted}
        movable = [setup for slot, setup in setups.items() if setup is not None and locations[slot] is None]
        # The first write to a shipped volume pins it to the node where the daemon runs.
        may_write = any(setup.shipped_volumes for setup in movable)
        needs_room = any(setup.cpu or setup.memory for setup in movable)
        expected = expected_residents(role) if needs_room else ()
        preferred = [host for host, _ in local_hosts(role).most_common()] if may_write else []
        if (home := home_node(role, key)) is not None:
            preferred.insert(0, home)
        return Request(
            role=role.name,
            daemon=key,
            rules=daemon.placement,
            sandbox=role.sandbox,
            wanted=wanted,
            images={slot: setup.image if setup is not None else "" for slot, setup in setups.items()},
            needs={
                slot: amounts(setup.cpu, setup.memory) if setup is not None else {} for slot, setup in setups.items()
            },
            most=self.ports.room(role, key),
            avoid=self._avoided(role.name, key),
            locations=locations,
            homes=None if key in role.hosts else _find_homes(role, key, daemon),
            outgoing=role.state.update.shrinking if role.from_release and role.state.update is not None else None,
            in_place=pacing.stops_first(role, key),
            container_formats={slot: role.container_format(slot) for slot in wanted},
            architectures=role.releases.architectures,
            completed=completion.completed_slots(role, key),
            preferred=preferred,
            layers=find_layers(role, key),
            reserved=[(resident.host, resident.needs) for resident in expected if resident.daemon != key],
        )

    def _avoided(self, role_name: str, key: str) -> dict[str, str]:
        """Return the conflicting daemon on each host, whichever of the two declares the anti-affinity."""
        found: dict[str, str] = {}
        rules = self.rounds[role_name].declaration.daemons[key].placement.not_with
        for other in self.rounds if rules else filter(self.rounds.__contains__, self._with_rules):
            role = self.rounds[other]
            for name, slots in role.state.place.items():
                if (other, name) == (role_name, key) or name not in role.declaration.daemons:
                    continue
                if avoid_each_other(self.rounds[role_name], key, role, name):
                    found |= {host: f"{other}/{name}" for counts in slots.values() for host in counts}
        return found


def _find_homes(role: RoleRound, key: str, daemon: Daemon) -> Homes | None:
    """Return where a daemon's files are, or will be. Its own limit of instances per node may ask for several nodes."""
    limit = daemon.placement.max_per_node
    if host_paths(role, key):
        hosts = home_nodes(role, key)
        count = 1 if limit is None else math.ceil(role.wanted[key] / limit)
        reason = describe_homes(hosts) if hosts else "its instances share host paths on one node"
        return Homes(hosts=hosts, count=count, has_files=True, reason=reason)
    if limit is None and not daemon.ports and (unwritten := unwritten_volumes(role, key)):
        host = node_of_writers(role, unwritten)
        is_allowed = host is not None and not role.nodes[host].unmet(daemon.placement.require)
        reason = "its instances share a writable mount of files on one node; `:ro` lets them spread"
        return Homes(hosts=[host] if host and is_allowed else [], has_files=False, reason=reason)
    return None


def _record_departures(role: RoleRound, key: str, before: Mapping[str, Counts]) -> None:
    """Record the draining nodes that a stop-first daemon has left, until all its instances are available again."""
    state = role.state
    places = state.place.get(key, {})
    hosts = set(state.drained_from.get(key, ()))
    for host in {host for counts in before.values() for host in counts}:
        if _count_on(places, host) < _count_on(before, host) and pacing.stops_first(role, key):
            hosts.add(host)
    # After its deadline, a drain also evicts what no other node can take, such as a service whose volume stays.
    draining = (role.nodes[host] for host in hosts if host in role.nodes)
    hosts = {node.host for node in draining if node.mode == "drain" and not node.leaves_at_once}
    if hosts and sum(role.ready(key, slot, role.placed(key, slot)) for slot in state.slots) >= role.total(key):
        hosts = set()
    departures = {**state.drained_from, key: sorted(hosts)}
    state.drained_from = {
        name: nodes for name, nodes in sorted(departures.items()) if nodes and name in role.declaration.daemons
    }


def _count_survivors(role: RoleRound, key: str, host: str, before: Counts, counts: Counts) -> int:
    """Count the instances that are added to a node but run there already, because it was only presumed dead."""
    names = role.instance_names(key, role.state.slot, host, counts[host])[before.get(host, 0) : counts[host]]
    running = {name for name, instance in (role.nodes[host].instances or {}).items() if instance.state != "stopping"}
    return sum(f"{role.sandbox}/{name}" in running for name in names)


def _count_on(places: Mapping[str, Counts], host: str) -> int:
    return sum(counts.get(host, 0) for counts in places.values())


def _awaited_dependency(role: RoleRound, daemon: str) -> str | None:
    """Return a daemon in `after` that is not ready yet. It only delays the first start, never a replacement."""
    state = role.state
    is_new = state.unproven or daemon not in state.slots[state.slot].daemons
    for other in role.declaration.daemons[daemon].after if is_new and role.total(daemon) else ():
        if role.total(other) and role.is_down(other) and not has_waited_for_start(role, daemon, other):
            return other
    return None
