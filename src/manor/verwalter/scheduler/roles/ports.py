"""Dynamic port allocation for daemons with `ports`. An instance keeps its ports; freed ones are not reused at once."""

from __future__ import annotations

import operator
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final

from msgspec.structs import replace

from manor.model.declaration import Daemon, PortRange
from manor.model.role_state import ClusterState
from manor.model.rules.nodes import Node
from manor.model.rules.role import RoleRound
from manor.verwalter.scheduler.roles.placement import NO_PORT, Counts, Placed

RESTS_MS: Final = 60_000  # before a released port is reused

_Owner = tuple[str, str]  # role and daemon
# A daemon's entries in `place` and in `ports`, by slot and host. Only the latter has the nodes that are presumed dead.
_Hosts = tuple[Mapping[str, Mapping[str, object]] | None, ...]
_NOWHERE: Final[_Hosts] = (None, None)
_Instances = dict[str, dict[str, int]]  # of one slot on one host: index -> variable -> port


@dataclass(frozen=True)
class PortAllocator:
    """All ports of the cluster in one round."""

    rounds: Mapping[str, RoleRound]
    cluster: ClusterState
    now: int
    _used: dict[str, dict[_Owner, set[int]]] = field(default_factory=lambda: defaultdict(dict), init=False)  # by host
    _indexed: dict[_Owner, _Hosts] = field(default_factory=dict, init=False)

    def _update_index(self) -> None:
        """Index the ports of each daemon that was placed since the last call."""
        current = {
            (name, key): (role.state.place.get(key), role.state.ports.get(key))
            for name, role in self.rounds.items()
            for key in role.state.place.keys() | role.state.ports.keys()
        }
        for owner in current.keys() | self._indexed.keys():
            old, new = self._indexed.get(owner, _NOWHERE), current.get(owner, _NOWHERE)
            if all(map(operator.is_, old, new)):  # placing replaces both entries
                continue
            for _, host in _slots_and_hosts(old):
                self._used[host].pop(owner, None)
            for slot, host in _slots_and_hosts(new):
                if ports := _ports_of(self.rounds[owner[0]], owner[1], slot, host):
                    self._used[host].setdefault(owner, set()).update(ports)
            self._indexed[owner] = new

    def _taken(self, node: Node) -> set[int]:
        released = self.cluster.released.get(node.host, {})
        resting = {int(port) for port, at in released.items() if self.now - at < RESTS_MS}
        reserved = [range(one.first, one.last + 1) for one in node.reserved_ports]
        return resting.union(*self._used[node.host].values(), *reserved)

    def room(self, role: RoleRound, key: str) -> dict[str, Counts]:
        """Return, for each slot with `ports`, how many of its instances can have them on each node."""
        found: dict[str, Counts] = {}
        for slot in role.state.slots:
            if ranges := [set(range(one.first, one.last + 1)) for one in _ranges(role, key, slot).values()]:
                self._update_index()
                given, found[slot] = role.state.ports.get(key, {}).get(slot, {}), {}
                for host, node in role.nodes.items():
                    taken = self._taken(node)
                    found[slot][host] = len(given.get(host, ())) + min(len(one) - len(one & taken) for one in ranges)
        return found

    def give(self, role: RoleRound, key: str, placed: Placed) -> None:
        """Give new instances the lowest free number and ports, and record those of removed ones as released.

        `room` counts each range by itself. So where ranges overlap, an instance may find none, and becomes unplaced.
        """
        before = role.state.ports.get(key, {})
        slots = {slot: counts for slot, counts in placed.slots.items() if _ranges(role, key, slot)}
        if not (before or slots):
            return
        self._update_index()
        ports = {slot: self._kept(role, key, slot, counts) for slot, counts in slots.items()}
        for slot, hosts in before.items():
            for host, indexes in hosts.items():
                for index in indexes.keys() - ports.get(slot, {}).get(host, {}).keys():
                    released = {str(port): self.now for port in indexes[index].values()}
                    self.cluster.released[host] = {**self.cluster.released.get(host, {}), **released}
        for slot, counts in slots.items():
            for host, count in list(counts.items()):
                here = ports[slot].pop(host, {})
                if len(here) < count:
                    taken = self._taken(role.nodes[host]).union(*(_all_of(one.get(host, {})) for one in ports.values()))
                    free = [str(number) for number in range(count) if str(number) not in here][: count - len(here)]
                    here |= zip(free, _free_ports(_ranges(role, key, slot), taken), strict=False)
                if here:
                    ports[slot][host] = here
                placed.limit(slot, host, len(here), NO_PORT)
        role.state.ports = {**role.state.ports, key: {slot: hosts for slot, hosts in ports.items() if hosts}}

    def _kept(self, role: RoleRound, key: str, slot: str, counts: Counts) -> dict[str, _Instances]:
        """Return, by host, the instances that keep their ports. Those on a dead node may still run, so they do."""
        ranges, kept = _ranges(role, key, slot), {}
        for host, instances in role.state.ports.get(key, {}).get(slot, {}).items():
            is_absent = host in self.cluster.died or host in self.cluster.returning
            indexes = sorted(instances, key=int)[: counts.get(host, None if is_absent else 0)]
            if indexes and _fit(instances, ranges):  # the slot may have been reused while the node was dead
                kept[host] = {index: instances[index] for index in indexes}
        return kept


def recover_ranges(role: RoleRound) -> None:
    """Add the ranges to slots that a leader of 1.1.0 has stored, which have only the ports that it gave out.

    If those are not what is declared, the slot gets ranges that differ too, and so an update follows.
    """
    state = role.state
    for key, slots in state.ports.items():
        for name in slots.keys() & state.slots.keys():
            slot = state.slots[name]
            given = [one for instances in slots[name].values() for one in instances.values()]
            if key not in slot.daemons or slot.daemons[key].ports or not given:
                continue
            ranges = role.role_of(slot).daemons.get(key, Daemon()).ports
            if not all(_fit(instances, ranges) for instances in slots[name].values()):
                numbers = [port for ports in given for port in ports.values()]
                ranges = dict.fromkeys(given[0], PortRange(first=min(numbers), last=max(numbers)))
            setup = replace(slot.daemons[key], ports=dict(ranges))
            state.slots[name] = replace(slot, daemons={**slot.daemons, key: setup})


def _ranges(role: RoleRound, key: str, slot: str) -> Mapping[str, PortRange]:
    setup = role.state.slots[slot].daemons.get(key) if slot in role.state.slots else None
    return {} if setup is None else setup.ports


def _fit(instances: _Instances, ranges: Mapping[str, PortRange]) -> bool:
    return all(
        ports.keys() == ranges.keys() and all(one.first <= ports[name] <= one.last for name, one in ranges.items())
        for ports in instances.values()
    )


def _free_ports(ranges: Mapping[str, PortRange], taken: set[int]) -> Iterator[dict[str, int]]:
    """Yield the lowest free port of each variable for one instance after another, and add those to `taken`."""
    while True:
        ports = {}
        for variable, one in sorted(ranges.items()):
            if (port := next((port for port in range(one.first, one.last + 1) if port not in taken), None)) is None:
                return
            ports[variable] = port
            taken.add(port)
        yield ports


def _all_of(instances: _Instances) -> set[int]:
    return {port for ports in instances.values() for port in ports.values()}


def _slots_and_hosts(entries: _Hosts) -> set[tuple[str, str]]:
    return {(slot, host) for slots in entries if slots for slot, hosts in slots.items() for host in hosts}


def _ports_of(role: RoleRound, key: str, slot: str, host: str) -> set[int]:
    """Return the ports given to single instances, or else the constant one that all share."""
    known = role.state.ports.get(key, {}).get(slot, {}).get(host)
    if known is not None:
        return _all_of(known)
    setup = role.state.slots[slot].daemons.get(key) if slot in role.state.slots else None
    constant = setup.variables.get("port", "") if setup is not None else ""
    return {int(constant)} if constant.isdecimal() else set()
