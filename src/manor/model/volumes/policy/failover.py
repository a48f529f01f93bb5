"""Choose the node that tries to attach each replicated volume. Ceph decides whether it may.

Volumes that share a service form a group, which stays on one node:

- If one of them is not replicated, the others follow it. Otherwise they follow the one that has moved last.
- A group leaves a node that is dead, keeps failing to attach it, or is draining and has no backup or job on it.
- It never moves back by itself, because each move restarts its services.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from manor.model.volumes.pin import VolumePin
from manor.model.volumes.policy.copies import held_by, status_of
from manor.model.volumes.policy.facts import Capacity, NodeFacts, ReplicationFacts, Service
from manor.model.volumes.policy.placement import merge_groups
from manor.model.volumes.policy.replication import RETRY_AFTER_MS
from manor.model.volumes.policy.unsaved import why_unsaved
from manor.model.volumes.transitions import hand_over

FAILING_MAX_MS: Final = 20_000
_LOST_MAX_MS: Final = 5_000  # if Ceph has lost its client too, which has taken long already
_TAKEOVER_MS: Final = 40_000  # so long after a move, it is no surprise that Ceph has no client
_REPORT_OVERDUE_MS: Final = 20_000  # a node that is only idle reports at the next schedule, which this causes


@dataclass(frozen=True, kw_only=True)
class FailoverPolicy(ReplicationFacts):
    capacity: Capacity

    def place(self) -> None:
        shared = (group for role in self.roles for group in role.groups)
        unused = ([key] for key, pin in self.pins.items() if pin.is_movable)
        for group in merge_groups([*shared, *unused]):
            pinned = [key for key in group if key in self.pins]
            if movable := [key for key in pinned if self.pins[key].is_movable]:
                self._place_group(movable, [key for key in pinned if key not in movable])

    def _place_group(self, movable: list[str], fixed: list[str]) -> None:
        for key in movable:
            self._watch_attachment(key)
        if not fixed:
            self._return_unsaved(movable)
        if fixed:
            host = self.pins[fixed[0]].host
            obstacle = f"a service also mounts {fixed[0]}, which is not replicated"
            reason = f"{fixed[0]} is there"
        else:
            services = [service for role in self.roles for service in role.services if service.volumes & set(movable)]
            host = max((self.pins[key] for key in movable), key=_arrived_at).host
            reason = self._reason_to_leave(movable, host)
            if reason:
                host = self._choose(movable[0], services, host) or host
            obstacle = self._obstacle(services, host)
        for key in movable:
            if self.pins[key].host != host and key not in self.in_operation:
                self.pins[key] = hand_over(self.pins[key], host, self.now)
                self.say(f"volume {key} moves to {host}, because {reason or 'it shares a service with one there'}")
            self._note(key, obstacle=obstacle)

    def _return_unsaved(self, keys: list[str]) -> None:
        """Give a group back to the node that it is leaving, if a server there has not saved its data."""
        for key in keys:
            for host, node in self.nodes.items():
                if host == self.pins[key].host or not held_by(node, self.pins[key]).is_mapped:
                    continue
                if key not in self.in_operation and (error := why_unsaved(key, node)):
                    self.pins[key] = hand_over(self.pins[key], host, self.now)
                    self._note(key, error=error)
                    self.say(f"volume {key} stays on {host}: {error}")

    def _awaits_retry(self, pin: VolumePin) -> bool:
        """Return whether it has just come back to its node, because a server had not saved."""
        has_returned = pin.replication is not None and pin.replication.error and _arrived_at(pin) == pin.generation
        if not has_returned or self.now >= pin.began_at + RETRY_AFTER_MS:
            return False
        self.wake(pin.began_at + RETRY_AFTER_MS)
        return True

    def _note(self, key: str, **fields: object) -> None:
        pin = self.pins[key]
        assert pin.replication is not None
        self.pins[key] = replace(pin, replication=replace(pin.replication, **fields))

    def _watch_attachment(self, key: str) -> None:
        pin = self.pins[key]
        assert pin.replication is not None
        since = (pin.replication.failing_ts or self.now) if self._is_failing(pin) else None
        self._note(key, failing_ts=since)
        if (give_up_at := self._give_up_at(self.pins[key])) is not None:
            self.wake(give_up_at)

    def _give_up_at(self, pin: VolumePin) -> int | None:
        if pin.replication is None or (since := pin.replication.failing_ts) is None:
            return None
        is_lost = self.now >= pin.began_at + _TAKEOVER_MS and self._is_unmapped(pin)
        return since + (_LOST_MAX_MS if is_lost else FAILING_MAX_MS)

    def _is_unmapped(self, pin: VolumePin) -> bool:
        """Return whether all other nodes see the volume's RBD image as unmapped."""
        assert pin.replication is not None
        return all(
            pin.replication.image in pool.unmapped for host, pool in self.working_pools.items() if host != pin.host
        )

    def _is_failing(self, pin: VolumePin) -> bool:
        """Return whether its node cannot attach it, although another node probably could."""
        node = self.nodes.get(pin.host)
        if node is None or not self.working_pools.keys() - {pin.host}:
            return False
        if self._is_unmapped(pin):
            overdue_at = node.reported_ts + _REPORT_OVERDUE_MS
            if self.now >= overdue_at:  # a node that can only send counts as alive, and its last report stays
                return True
            self.wake(overdue_at)
        held = held_by(node, pin)
        if not node.reported or (node.can_attach and (held.is_usable or not held.error)):
            return False
        others = (other for other in self.nodes.values() if other is not node and other.state == "alive")
        return not any(held_by(other, pin).is_mapped for other in others)  # or they are still stopping there

    def _reason_to_leave(self, keys: list[str], host: str) -> str:
        node = self.nodes.get(host)
        if any(key in self.in_operation for key in keys):  # it ends by itself if its node has failed
            return ""
        if node is None or node.state == "dead":
            return f"{host} is dead"
        if node.mode == "maintenance":
            return ""
        pins = [self.pins[key] for key in keys]
        deadlines = (self._give_up_at(pin) for pin in pins if pin.host == host)
        if any(deadline is not None and self.now >= deadline for deadline in deadlines):
            return f"{host} cannot attach it"
        if any(map(self._awaits_retry, pins)):
            return ""
        is_busy = any(status_of(key, self.pins[key], self.nodes, self.in_use).is_busy for key in keys)
        if node.mode == "drain" and node.state == "alive" and node.reported and (node.leaves_at_once or not is_busy):
            return f"{host} is draining"
        return ""

    def _candidates(self, services: list[Service], leaving: str) -> Iterator[NodeFacts]:
        for node in self.nodes.values():
            is_available = node.host != leaving and (node.state, node.mode) == ("alive", "active") and node.can_attach
            if not is_available or node.supervisor_stopped:
                continue
            if any(service.why_not_on(node.host) for service in services):
                continue
            if self.capacity.fits(node.host, services):
                yield node

    def _obstacle(self, services: list[Service], host: str) -> str:
        is_unknown = any(node.state == "alive" and not node.reported for node in self.nodes.values())
        if is_unknown or any(self._candidates(services, host)):
            return ""
        return "no other active node has storage, and the labels and resources for its services"

    def _choose(self, key: str, services: list[Service], leaving: str) -> str | None:
        """Return the node that has not had it for longest, so that each gets a try."""
        tried = {arrival.host: arrival.generation for arrival in self.pins[key].arrivals}
        hosts = [
            node.host
            for node in self._candidates(services, leaving)
            if all(node.has_image(service.sandbox, service.image) for service in services)
        ]
        host = min(hosts, key=lambda host: (tried.get(host, 0), self.capacity.tie_value(key, host)), default=None)
        if host is not None:
            self.capacity.take(host, services)
        return host


def _arrived_at(pin: VolumePin) -> int:
    return pin.arrivals[-1].generation if pin.arrivals else 0
