"""The scheduler's side of `manor volumes`: locks that stop a volume's services, and changing or dropping its pin.

A command takes a lock to save a volume. A lock is a lease:
renewing one that has expired is refused, which tells the command that the services may have written again.

Every action may arrive twice, because a command repeats it when the leader changes before it has responded.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from manor.model.volumes.coordinator import LEASE_MS
from manor.model.volumes.damage import why_not_abandon
from manor.model.volumes.node_copies import node_of_copy, shared_name
from manor.model.volumes.pin import SavedCopy, State, VolumeLock, VolumePin
from manor.model.volumes.policy.copies import holders_of, status_of
from manor.model.volumes.policy.facts import NodeFacts, RoleFacts
from manor.model.volumes.policy.unsaved import why_unsaved
from manor.model.volumes.transitions import (
    Event,
    advance,
    begin_generation,
    create,
    hand_over,
    next_generation,
    with_replication,
)


class VolumeActionRefused(Exception):
    """An action on a volume was refused. No pin has changed."""


@dataclass(frozen=True, slots=True)
class PinActions:
    """Changes pins. Each action returns its message, or raises VolumeActionRefused."""

    pins: dict[str, VolumePin]
    roles: Sequence[RoleFacts]
    in_use: Collection[str]  # by a job or a one-off container
    nodes: Mapping[str, NodeFacts]
    now: int
    deleted: dict[str, int]

    def require_access(self, key: str, id: str, host: str) -> None:
        pin = self.pins.get(key)
        if pin is None:
            raise VolumeActionRefused(f"unknown volume `{key}`")
        if host and host not in self.nodes:
            raise VolumeActionRefused(f"unknown node `{host}`; known are {', '.join(self.nodes)}")
        if pin.lock is not None and pin.lock.id != id:
            raise VolumeActionRefused(
                f"{key} is locked for {pin.lock.reason}; the lock of a killed command expires in {LEASE_MS // 1000} s"
            )

    def lock(self, key: str, id: str, reason: str, *, replaces_data: bool) -> str:
        pin = self.pins[key]
        lock = pin.lock or VolumeLock(id=id, reason=reason, until_ts=0, replaces_data=replaces_data)
        self.pins[key] = replace(pin, lock=replace(lock, until_ts=self.now + LEASE_MS))
        return f"volume {key} is locked for {lock.reason}"

    def renew_lock(self, key: str) -> str:
        lock = self.pins[key].lock
        if lock is None:
            raise VolumeActionRefused(f"the lock on {key} has expired")
        return self.lock(key, lock.id, lock.reason, replaces_data=lock.replaces_data)

    def unlock(self, key: str, host: str, *, is_filled: bool) -> str:
        pin = self.pins[key]
        host = host or pin.host
        # A lock that began after the last fill cannot have expired yet, so this action is the one that made that fill.
        is_repeated = pin.lock is None and pin.fill is not None and 0 <= self.now - pin.fill.generation < LEASE_MS
        if (is_filled and not is_repeated) or host != pin.host:
            pin = begin_generation(pin, Event.FILLED if is_filled else Event.MOVED, host, self.now)
        self.pins[key] = replace(pin, lock=None)
        return f"volume {key} is unlocked on {host}"

    def hand_over(self, key: str, host: str) -> str:
        """Move replicated volumes to another node, unless they are busy.

        Their node would keep them until a backup or a job ends, with the services down meanwhile.
        """
        group = {other: self.pins[other] for other in self.check_move(key, host) if other in self.pins}
        leaving = {other: pin for other, pin in group.items() if pin.host != host}
        for other, pin in leaving.items():
            node = self.nodes.get(pin.host)
            if not pin.is_movable:
                raise VolumeActionRefused(f"{other} is not replicated")
            if node is None or node.state == "dead":
                continue
            if node.mode == "maintenance":
                raise VolumeActionRefused(f"{pin.host} is in maintenance; run `manor node activate {pin.host}` first")
            if status_of(other, pin, self.nodes, self.in_use).is_busy:
                raise VolumeActionRefused(
                    f"a backup, a load, a job or a one-off container uses {other}; repeat this when it ends"
                )
        self.pins.update({other: hand_over(pin, host, self.now) for other, pin in leaving.items()})
        return f"volume {key} moves to {host}"

    def abandon(self, key: str) -> str:
        """Turn a replicated volume into an ordinary one that is lost.

        A copy from before its replication must not pass for it.
        """
        pin = self.pins[key]
        if pin.replication is not None:
            if any(node.state == "alive" and not node.reported for node in self.nodes.values()):
                raise VolumeActionRefused("not every node has listed its volumes yet; try again in a few seconds")
            reports = {host: node.storage for host, node in self.nodes.items() if node.storage and node.state != "dead"}
            if refusal := why_not_abandon(key, pin.replication.image, reports):
                raise VolumeActionRefused(refusal)
            local = advance(with_replication(pin, None, self.now), Event.NODE_FAILED)
            self.pins[key] = replace(local, oldest_copy=local.generation) if pin.is_movable else local
        return f"the replicated data of {key} is given up"

    def note_save(self, key: str, place: str, size: str) -> str:
        if not (size.isdecimal() and len(size) < 19 and place.isprintable()):
            raise VolumeActionRefused("a saved copy needs a `place` and a `size` in bytes")
        self.pins[key] = replace(self.pins[key], saved=SavedCopy(ts=self.now, place=place, size=int(size)))
        return f"volume {key} was saved to {place}"

    def forget(self, key: str) -> str:
        services = sorted({service.name for role in self.roles for service in role.services if key in service.binding})
        if services:
            raise VolumeActionRefused(f"{key} is used by {', '.join(services)}")
        self.deleted[key] = next_generation(self.pins.pop(key), self.now)
        return f"volume {key} is forgotten"

    def pin_for_dump(self, key: str, host: str) -> str:
        if key in self.pins and self.pins[key].state is not State.AWAITING_DUMP:
            raise VolumeActionRefused(f"{key} was created meanwhile; repeat the command")
        message = self.pin(key, host)
        self.pins[key] = advance(self.pins[key], Event.DUMP_KEPT)
        return message

    def _create(self, key: str, host: str) -> VolumePin:
        return advance(create(key, host, self.now, self.deleted.get(key, 0)), Event.STORED)

    def pin(self, key: str, host: str) -> str:
        """Choose the node of a volume that is restored before its project is deployed."""
        if host not in self.nodes or self.nodes[host].state != "alive":
            raise VolumeActionRefused(f"node `{host}` is not alive")
        pin = self.pins.setdefault(key, self._create(key, host))
        if pin.host != host:
            raise VolumeActionRefused(f"{key} is on {pin.host} already")
        return f"volume {key} will be on {host}"

    def promote(self, key: str, host: str) -> str:
        """Make a stale copy the live one, which gives up all later writes."""
        pin, holders = self.pins.get(key), holders_of(key, self.nodes)
        if pin is not None and pin.is_movable:
            raise VolumeActionRefused(f"{key} is replicated, and has no stale copy; see `manor storage status`")
        if host not in holders:
            raise VolumeActionRefused(f"`{host}` has no copy of {key}, or is dead")
        if pin is not None and pin.lock is not None:
            raise VolumeActionRefused(f"{key} is locked for {pin.lock.reason}")
        if pin is None or pin.state is not State.PRESENT or status_of(key, pin, self.nodes).is_lost:
            self.pins[key] = begin_generation(pin or self._create(key, host), Event.ADOPTED, host, self.now)
        elif pin.host != host:
            remedy = f"to replace it, run `manor volumes load {key} {host}:/var/lib/manor/volumes/{key}`"
            raise VolumeActionRefused(f"the live copy of {key} is on {pin.host}, which is not dead; {remedy}")
        return f"the copy of {key} on {host} is live"

    def check_move(self, key: str, host: str) -> list[str]:
        """Return the volumes that must move together with this one.

        Refuses a node on which their services could not run.
        """
        if node_of_copy(key):
            raise VolumeActionRefused(f"{key} cannot move, because each node has its own {shared_name(key)}")
        node = self.nodes.get(host)
        if node is None or (node.state, node.mode) != ("alive", "active"):
            raise VolumeActionRefused(f"node `{host}` is not alive and active")
        if node.supervisor_stopped:
            raise VolumeActionRefused(f"lithos does not run on {host}; run `systemctl start lithos` there")
        together = {key}
        for role in self.roles:
            together.update(*(group for group in role.groups if key in group))
            for service in role.services:
                if together.isdisjoint(service.binding):
                    continue
                if why := service.why_not_on(host):
                    raise VolumeActionRefused(f"{why}; choose another node, or begin to deploy a release that suits it")
                if not node.has_image(service.sandbox, service.image):
                    raise VolumeActionRefused(f"{host} does not have the image {service.image} yet")
        for volume in sorted(together):
            pin = self.pins.get(volume)
            if pin is not None and pin.is_movable and not node.can_attach:
                raise VolumeActionRefused(f"{host} cannot attach replicated volumes; see `manor storage status`")
        return sorted(together)

    def update_locks(self, wake: Callable[[int], None]) -> None:
        """End the leases that have expired or whose command has died, and note how the others' services stand.

        Those are stopped if they had left the previous schedule, and have now exited.
        """
        for key, pin in self.pins.items():
            if pin.lock is not None:
                wake(pin.lock.until_ts)
                stopped = not any(key in role.not_stopped for role in self.roles)
                node = self.nodes.get(pin.host)
                error = pin.lock.error or ("" if pin.lock.replaces_data else why_unsaved(key, node))
                is_abandoned = node is not None and pin.lock.id in node.abandoned_locks
                has_ended = is_abandoned or self.now >= pin.lock.until_ts
                lock = None if has_ended else replace(pin.lock, stopped=stopped, error=error)
                self.pins[key] = replace(pin, lock=lock)
