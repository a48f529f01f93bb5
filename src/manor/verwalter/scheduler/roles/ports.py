"""Dynamic port allocation for daemons with `ports`. An instance keeps its ports; freed ones are not reused at once."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Final

from manor.config.errors import ManorError
from manor.model.declaration import Daemon
from manor.model.role_state import ClusterState, Ports
from manor.model.rules.nodes import Node
from manor.model.rules.role import RoleRound
from manor.verwalter.scheduler.roles.placement import Counts, Placed

RESTS_MS: Final = 60_000  # before a released port is reused

_Owner = tuple[str, str]  # role and daemon


@dataclass(frozen=True)
class PortAllocator:
    """All ports of the cluster in one round."""

    rounds: Mapping[str, RoleRound]
    cluster: ClusterState
    now: int
    _used: dict[str, dict[_Owner, set[int]]] = field(default_factory=lambda: defaultdict(dict), init=False)  # by host
    _indexed: dict[_Owner, Mapping[str, Counts]] = field(default_factory=dict, init=False)

    @cached_property
    def _unplaced(self) -> dict[str, dict[_Owner, set[int]]]:
        """Return, by host, the ports that were kept for instances on a node that was presumed dead."""
        found: dict[str, dict[_Owner, set[int]]] = defaultdict(dict)
        for name, role in self.rounds.items():
            for key, slots in role.state.ports.items():
                for slot, hosts in slots.items():
                    for host in hosts.keys() - role.state.place.get(key, {}).get(slot, {}).keys():
                        found[host].setdefault((name, key), set()).update(_ports_of(role, key, slot, host))
        return found

    def _update_index(self) -> None:
        """Index the ports of each daemon that was placed since the last call. Placing replaces its `place` entry."""
        current = {(name, key): slots for name, role in self.rounds.items() for key, slots in role.state.place.items()}
        for owner in current.keys() | self._indexed.keys():
            if current.get(owner) is self._indexed.get(owner):
                continue
            for counts in self._indexed.pop(owner, {}).values():
                for host in counts:
                    self._used[host].pop(owner, None)
            for slot, counts in current.get(owner, {}).items():
                for host in counts:
                    if ports := _ports_of(self.rounds[owner[0]], owner[1], slot, host):
                        self._used[host].setdefault(owner, set()).update(ports)
        self._indexed.update(current)

    def _taken(self, node: Node, owner: _Owner) -> set[int]:
        released = self.cluster.released.get(node.host, {})
        found = {int(port) for port, at in released.items() if self.now - at < RESTS_MS}
        others = self._unplaced[node.host] | self._used[node.host]
        others.pop(owner, None)
        return found.union(*others.values(), *[range(one.first, one.last + 1) for one in node.reserved_ports])

    def room(self, role: RoleRound, key: str, daemon: Daemon) -> dict[str, int]:
        """Return, by host name, how many instances can have a port of each range."""
        self._update_index()
        found, ranges = {}, [set(range(one.first, one.last + 1)) for one in daemon.ports.values()]
        for host, node in role.nodes.items():
            taken = self._taken(node, (role.name, key))
            found[host] = min(len(one) - len(one & taken) for one in ranges)
        return found

    def give(self, role: RoleRound, key: str, daemon: Daemon, placed: Placed) -> None:
        """Give new instances the lowest free number and ports, and record those of removed ones as released.

        Those on a dead node are kept until it is back, because they may still run there.
        """
        self._update_index()
        before = role.state.ports.get(key, {})
        ports: Ports = {key: {}}
        own: dict[str, set[int]] = defaultdict(set)
        absent = {*self.cluster.died, *self.cluster.returning}
        for slot, counts in placed.slots.items():
            if kept := {host: one for host, one in before.get(slot, {}).items() if host in absent}:
                ports[key][slot] = kept
            for host, count in counts.items():
                known = sorted(before.get(slot, {}).get(host, {}).items(), key=lambda item: int(item[0]))
                ports[key].setdefault(slot, {})[host] = dict(known[:count])
                own[host] |= {port for _, one in known[:count] for port in one.values()}
        for slot, hosts in before.items():
            for host, indexes in hosts.items():
                for index in indexes.keys() - ports[key].get(slot, {}).get(host, {}).keys():
                    released = {str(port): self.now for port in indexes[index].values()}
                    self.cluster.released[host] = {**self.cluster.released.get(host, {}), **released}
        for slot, counts in placed.slots.items():
            for host, count in counts.items():
                here = ports[key][slot][host]
                while len(here) < count:
                    taken = self._taken(role.nodes[host], (role.name, key))
                    index = next(str(number) for number in range(count) if str(number) not in here)
                    here[index] = {}
                    for variable, one in sorted(daemon.ports.items()):
                        taken |= own[host]
                        free = (port for port in range(one.first, one.last + 1) if port not in taken)
                        if (port := next(free, None)) is None:  # placement counts each range by itself
                            raise ManorError(f"{key}: no free port in {one.first}-{one.last} on {host}; widen `ports`")
                        here[index][variable] = port
                        own[host].add(here[index][variable])
        role.state.ports = {**role.state.ports, **ports}


def _ports_of(role: RoleRound, key: str, slot: str, host: str) -> set[int]:
    """Return the ports given to single instances, or else the constant one that all share."""
    known = role.state.ports.get(key, {}).get(slot, {}).get(host)
    if known is not None:
        return {port for one in known.values() for port in one.values()}
    setup = role.state.slots[slot].daemons.get(key) if slot in role.state.slots else None
    constant = setup.variables.get("port", "") if setup is not None else ""
    return {int(constant)} if constant.isdecimal() else set()
