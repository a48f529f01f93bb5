"""Placement: keep the instances that still fit, remove the surplus, and add what is missing.

An instance stays while its node is not dead, satisfies `require` and has capacity. Surplus is removed from draining and
suspect nodes first, then from the fullest. New instances go to the least loaded node, one by one. Ties are broken by a
hash of role, daemon and host, so that small roles do not all land on the first node. Nodes in maintenance are handled
by the caller.
"""

from __future__ import annotations

import heapq
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from manor.model.declaration import Placement
from manor.model.rules.node_usage import Needs, NodeUsage, tie_value
from manor.model.rules.nodes import NO_IMAGE, Node
from manor.model.volume_wait import VolumeWait

Counts = dict[str, int]  # host name -> instances
NO_PORT: Final = "no-port"


@dataclass(slots=True)
class Budget:
    """How many instances may still be placed in this round; None is no limit."""

    left: int | None = None
    spent: int = 0

    def spend(self) -> bool:
        if self.left is not None and self.spent >= self.left:
            return False
        self.spent += 1
        return True


@dataclass(frozen=True, slots=True)
class Location:
    """The only node on which a service with named volumes may run; None if there is none now."""

    host: str | None
    reason: str
    wait: VolumeWait | None = None  # why there is none


@dataclass(frozen=True, slots=True, kw_only=True)
class Homes:
    """The nodes to which a daemon's new instances must go, because of files that are in no volume yet."""

    hosts: Collection[str]
    count: int = 1  # while there are fewer, the best other node becomes one
    has_files: bool  # so the instances stay during a drain
    reason: str


@dataclass(frozen=True, slots=True)
class Layers:
    """The writable layers that nodes keep for a daemon, and the slots whose instances return to them."""

    slots: tuple[str, ...] = ()
    counts: Counts = field(default_factory=dict)


@dataclass(frozen=True, slots=True, kw_only=True)
class Request:
    """One daemon, and how many instances of it are wanted in each slot."""

    role: str
    daemon: str
    rules: Placement
    sandbox: str | None
    wanted: Mapping[str, int]  # slot -> instances; those that grow come last
    images: Mapping[str, str]  # slot -> image
    needs: Mapping[str, Needs]  # slot -> of one instance
    most: Mapping[str, Counts] = field(default_factory=dict)  # by slot, where ports limit its instances
    avoid: Mapping[str, str] = field(default_factory=dict)  # host name -> conflicting daemon (anti-affinity)
    locations: Mapping[str, Location | None] = field(default_factory=dict)  # by slot
    homes: Homes | None = None  # they count in the slots without a location
    outgoing: str | None = None  # a slot that `rules` do not evict from: they belong to the release that replaces it
    in_place: bool = False  # stop-first: new instances go where old ones have stopped
    container_formats: Mapping[str, int] = field(default_factory=dict)  # by slot
    architectures: Mapping[str, str] = field(default_factory=dict)  # by image
    completed: Collection[str] = ()  # the slots whose instances have done their work: `place` adds none
    layers: Layers = field(default_factory=Layers)
    preferred: Sequence[str] = ()  # the nodes that a slot's first instance tries before the others
    reserved: Sequence[tuple[str, Needs]] = ()  # room that new instances leave to daemons that can run only there

    def has_port(self, slot: str, host: str, placed: int) -> bool:
        """Return whether a further instance would get its ports on a node that has this many of the slot."""
        return slot not in self.most or placed < self.most[slot][host]

    @property
    def tied_to(self) -> Collection[str]:
        """The nodes that its instances do not leave, although no volume of theirs is there."""
        return self.homes.hosts if self.homes is not None and self.homes.has_files else ()


@dataclass(slots=True)
class Placed:
    slots: dict[str, Counts]
    unplaced: int = 0
    excluded: dict[str, str] = field(default_factory=dict)  # host name -> the first rule that excludes it
    location: Location | None = None  # set if its volumes are why instances are unplaced

    def limit(self, slot: str, host: str, count: int, why: str) -> None:
        """Take back the slot's instances on a node that are beyond this count."""
        if (excess := self.slots[slot][host] - count) > 0:
            self.unplaced += excess
            self.excluded[host] = why
            self.slots[slot][host] = count
            if not count:
                del self.slots[slot][host]


def may_keep(request: Request, node: Node, slot: str = "") -> bool:
    """Return whether a node keeps its instances: it is not dead, and is not known to break a rule."""
    if (location := request.locations.get(slot)) is not None and location.host != node.host:
        return False
    known_bad = slot != request.outgoing and node.reported and node.unmet(request.rules.require) is not None
    return node.state != "dead" and not node.leaves_at_once and not known_bad


def exclusion(request: Request, node: Node, slot: str) -> str | None:
    """Return why no new instance may be placed on a node, apart from capacity."""
    location = request.locations.get(slot)
    if location is not None and location.host != node.host:
        return location.reason
    if node.state != "alive":
        return node.state
    is_tied = location is not None or node.host in request.tied_to
    stays_despite_drain = is_tied and node.mode == "drain" and not node.leaves_at_once
    if node.mode != "active" and not stays_despite_drain:
        return node.mode
    if not node.reported:
        return "has not responded yet"
    if node.supervisor_stopped and request.sandbox is not None:
        return "lithos does not run; see `systemctl status lithos` there"
    if node.container_format < request.container_formats.get(slot, 1):  # it was down during an upgrade
        return "its manor is too old; run `manor setup`"
    if not node.can_run(architecture := request.architectures.get(request.images[slot])):
        return f"it is {node.architecture}, and the image is for {architecture}"
    if unmet := node.unmet(request.rules.require):
        return f"require {unmet}"
    if node.host in request.avoid:
        return f"not-with {request.avoid[node.host]}"
    return None if node.has_image(request.sandbox, request.images[slot]) else NO_IMAGE


def place(
    request: Request, before: Mapping[str, Counts], nodes: Mapping[str, Node], room: NodeUsage, budget: Budget
) -> Placed:
    """Place the instances of one daemon. `before` is slot -> host name -> instances of the round before."""
    result = Placed({slot: {} for slot in request.wanted})
    # Spread each slot separately, so that the placement stays balanced when the other is removed.
    tallies = {slot: _Tally(request.rules.spread, nodes) for slot in request.wanted}
    if request.in_place:
        tallies = dict.fromkeys(request.wanted, _Tally(request.rules.spread, nodes))
    total: Counts = defaultdict(int)
    ties = _Ties(request.role, request.daemon)
    most = request.rules.max_per_node
    homes = set(() if request.homes is None else request.homes.hosts)

    def away(host: str, slot: str) -> str | None:
        if request.homes is None or request.locations.get(slot) is not None:
            return None
        return None if host in homes or len(homes) < request.homes.count else request.homes.reason

    def full(host: str, slot: str) -> str | None:
        if most is not None and total[host] >= most:
            return "max-per-node"
        if not request.has_port(slot, host, result.slots[slot].get(host, 0)):
            return NO_PORT
        lacking = room.lacks(host, request.needs[slot])
        return f"no room: {lacking}" if lacking else None

    def put(slot: str, host: str, count: int = 1) -> None:
        room.take(host, request.needs[slot], count)
        tallies[slot].add(host, count)
        total[host] += count
        result.slots[slot][host] = result.slots[slot].get(host, 0) + count

    def rank(host: str, tally: _Tally) -> tuple[int, int, int, int]:
        return -_worst(nodes[host]), -sum(tally.counts(host)[:1]), -total[host], -ties[host]

    def has_vacancy(host: str) -> bool:
        used = sum(result.slots.get(slot, {}).get(host, 0) for slot in request.layers.slots)
        return used < request.layers.counts[host]

    def add(slot: str, missing: int, eligible: list[str]) -> None:
        def has_room(host: str) -> bool:
            return away(host, slot) is None and full(host, slot) is None

        for host in sorted(request.layers.counts.keys() & eligible) if slot in request.layers.slots else ():
            while missing and has_vacancy(host) and has_room(host) and budget.spend():
                put(slot, host)
                homes.add(host)
                missing -= 1
        first = next((host for host in request.preferred if host in eligible and has_room(host)), None)
        if first is not None and not result.slots[slot] and budget.spend():
            put(slot, first)
            homes.add(first)
            missing -= 1
        queue = _Queue(eligible, tallies[slot], room, ties)
        for done in range(missing):
            chosen = queue.take_best(has_room)
            if chosen is None or not budget.spend():
                result.unplaced += missing - done
                for host in eligible:
                    result.excluded.setdefault(
                        host,
                        away(host, slot) or full(host, slot) or "rescheduling is throttled: many nodes died at once",
                    )
                break
            put(slot, chosen)
            homes.add(chosen)
            queue.give_back(chosen)

    for slot in request.wanted:
        for host, count in sorted(before.get(slot, {}).items()):
            if host in nodes and may_keep(request, nodes[host], slot):
                for _ in range(count):
                    if full(host, slot) is None:
                        put(slot, host)

    for slot, count in request.wanted.items():
        here = result.slots[slot]
        for victim in islice(_removal_order(here, tallies[slot], rank), max(0, sum(here.values()) - count)):
            put(slot, victim, -1)
            if not here[victim]:
                del here[victim]

    for slot, count in request.wanted.items():
        missing = count - sum(result.slots[slot].values())
        if missing <= 0 or slot in request.completed:
            continue
        if (location := request.locations.get(slot)) is not None and location.host is None:
            result.location = location
        eligible = []
        for host, node in nodes.items():
            if why := exclusion(request, node, slot):
                result.excluded.setdefault(host, why)
            else:
                eligible.append(host)
        with room.reserving(request.reserved):
            add(slot, missing, eligible)
    return result


def place_on(
    request: Request,
    wanted: Mapping[str, Counts],
    before: Mapping[str, Counts],
    nodes: Mapping[str, Node],
    room: NodeUsage,
    busy: Mapping[str, Location] = {},
) -> Placed:
    """Place `per-node` instances on the given nodes. Those that do not fit, or whose volume is `busy`, are unplaced."""
    result = Placed({slot: {} for slot in wanted})
    for slot, counts in wanted.items():
        for host, count in sorted(counts.items()):
            if count and host in busy:
                result.unplaced += count
                result.location = busy[host]
                result.excluded[host] = busy[host].reason
                continue
            for number in range(count):
                is_new = number >= before.get(slot, {}).get(host, 0)
                why = exclusion(request, nodes[host], slot) if is_new else None
                lacking = room.lacks(host, request.needs[slot])
                why = why or (f"no room: {lacking}" if lacking else None)
                why = why or (None if request.has_port(slot, host, number) else NO_PORT)
                if why is not None:
                    result.unplaced += count - number
                    if (location := request.locations.get(slot)) is not None and location.host != host:
                        result.location = location
                    result.excluded.setdefault(host, why)
                    break
                room.take(host, request.needs[slot])
                result.slots[slot][host] = result.slots[slot].get(host, 0) + 1
    return result


def find_move(
    request: Request, slot: str, counts: Counts, nodes: Mapping[str, Node], room: NodeUsage, targets: Collection[str]
) -> tuple[str, str] | None:
    """Return a node that has at least two instances more than one of `targets`, and that target.

    No label's spread worsens.
    """
    if "host" not in request.rules.spread or request.locations.get(slot) is not None or request.homes is not None:
        return None
    most = max(counts.values(), default=0)
    eligible = [
        host
        for host in targets
        if counts.get(host, 0) < most - 1
        and request.has_port(slot, host, counts.get(host, 0))
        and exclusion(request, nodes[host], slot) is None
        and room.lacks(host, request.needs[slot]) is None
    ]
    if not eligible:
        return None
    tally = _Tally(request.rules.spread, nodes)
    for host, count in counts.items():
        tally.add(host, count)
    ties = _Ties(request.role, request.daemon)
    fullest = {tally.values(host): host for host in sorted(counts, key=lambda host: (counts[host], ties[host]))}
    for source in sorted(fullest.values(), key=tally.counts, reverse=True):
        tally.add(source, -1)
        emptier = (host for host in eligible if counts.get(host, 0) < counts[source] - 1)
        target = min(emptier, key=lambda host: (tally.counts(host), room.share(host), ties[host]), default=None)
        if target is not None and tally.counts(target) < tally.counts(source):
            return source, target
        tally.add(source, 1)
    return None


def _removal_order(
    counts: Counts, tally: _Tally, rank: Callable[[str, _Tally], tuple[int, int, int, int]]
) -> Iterator[str]:
    """Yield the node of lowest rank, again and again. The caller removes an instance from `counts` each time.

    Nodes with the same value of the first spread label share its count, so their heap is ordered without it.
    """

    def key(host: str) -> tuple[int, int, int, int, str]:
        state, spread, total, tie = rank(host, tally)
        return state, spread if tally.spreads_over_hosts_first else 0, total, tie, host

    groups: dict[object, list[tuple[int, int, int, int, str]]] = defaultdict(list)
    for host in counts:
        heapq.heappush(groups[tally.values(host)[:1]], key(host))
    while counts:
        heap = min(filter(None, groups.values()), key=lambda heap: rank(heap[0][-1], tally))
        host = heapq.heappop(heap)[-1]
        yield host
        if host in counts:
            heapq.heappush(heap, key(host))


def _worst(node: Node) -> int:
    """Return the priority for removing surplus: draining nodes, then those that are not alive."""
    return 2 if node.mode == "drain" else 1 if node.state != "alive" else 0


class _Ties:
    """Tie values, made when they are needed: most rounds place nothing."""

    def __init__(self, role: str, daemon: str) -> None:
        self._role, self._daemon = role, daemon
        self._known: dict[str, int] = {}

    def __getitem__(self, host: str) -> int:
        if host not in self._known:
            self._known[host] = tie_value(self._role, self._daemon, host)
        return self._known[host]


class _Tally:
    """The daemon's instance counts per node and per value of each spread label."""

    def __init__(self, spread: tuple[str, ...], nodes: Mapping[str, Node]) -> None:
        self.total: Counts = defaultdict(int)
        self._spread, self._nodes = spread, nodes
        self._by_value: dict[tuple[str, str | None], int] = defaultdict(int)
        self.spreads_over_hosts = "host" in spread
        self.spreads_over_hosts_first = spread[:1] == ("host",)
        self._only_hosts = spread == ("host",)

    def values(self, host: str) -> tuple[str | None, ...]:
        """Return the node's values of the spread labels; nodes that agree in them differ in nothing but themselves."""
        if self._only_hosts:
            return (None,)
        return tuple(None if label == "host" else self._nodes[host].labels.get(label) for label in self._spread)

    def counts(self, host: str) -> tuple[int, ...]:
        if self._only_hosts:
            return (self.total[host],)
        labels = self._nodes[host].labels
        return tuple(
            self.total[host] if label == "host" else self._by_value[label, labels.get(label)] for label in self._spread
        )

    def add(self, host: str, count: int) -> None:
        self.total[host] += count
        for label in self._spread:
            if label != "host":
                self._by_value[label, self._nodes[host].labels.get(label)] += count


class _Queue:
    """Finds the best node again and again, without looking at all of them for every instance.

    Nodes that agree in their spread labels form a group. Inside a group the order depends on the node alone, so a heap
    holds it; the heads of the groups, which are few, are compared in full.
    """

    def __init__(self, hosts: Iterable[str], tally: _Tally, room: NodeUsage, ties: _Ties) -> None:
        self._tally, self._room, self._ties = tally, room, ties
        self._groups: dict[tuple[str | None, ...], list[tuple[int, float, int, str]]] = defaultdict(list)
        for host in hosts:
            self._groups[tally.values(host)].append(self._key(host))
        for heap in self._groups.values():
            heapq.heapify(heap)

    def _key(self, host: str) -> tuple[int, float, int, str]:
        on_host = self._tally.total[host] if self._tally.spreads_over_hosts else 0
        return on_host, self._room.share(host), self._ties[host], host

    def take_best(self, has_room: Callable[[str], bool]) -> str | None:
        """Pop the best-ranked node that has capacity; None if there is none."""
        best: tuple[tuple[int, ...], tuple[float, int, str]] | None = None
        best_heap: list[tuple[int, float, int, str]] | None = None
        for heap in self._groups.values():
            while heap and not has_room(heap[0][3]):
                heapq.heappop(heap)  # a full node stays full while this daemon is placed
            if heap:
                candidate = (self._tally.counts(heap[0][3]), heap[0][1:])
                if best is None or candidate < best:
                    best, best_heap = candidate, heap
        return heapq.heappop(best_heap)[3] if best_heap else None

    def give_back(self, host: str) -> None:
        heapq.heappush(self._groups[self._tally.values(host)], self._key(host))
