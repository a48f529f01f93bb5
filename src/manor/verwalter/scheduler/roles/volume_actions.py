"""The scheduler's side of `manor volumes`: locks that stop a volume's users, and changing or dropping its pin.

Data is moved by the command, not here. A lock is a lease: renewing one that has expired is refused, which tells the
command that the users may have written again.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Final

from msgspec.structs import replace

from manor.verwalter.scheduler.roles.nodes import Node
from manor.verwalter.scheduler.roles.operator_actions import Action, ActionRefused
from manor.verwalter.scheduler.roles.role import RoleRound
from manor.verwalter.scheduler.roles.shipped_volumes import binding_volumes
from manor.verwalter.scheduler.roles.state import VolumeLock, VolumePin
from manor.verwalter.scheduler.roles.volume_copies import holders_of, is_gone, moved
from manor.verwalter.scheduler.roles.volumes import setups_of, volume_groups

LEASE_MS: Final = 90_000
ACTIONS: Final = (
    "check_volume_move",
    "lock_volume",
    "renew_volume_lock",
    "unlock_volume",
    "forget_volume",
    "promote_volume",
    "pin_volume",
    "pin_volume_for_dump",
)


@dataclass(frozen=True, slots=True)
class VolumeActions:
    pins: dict[str, VolumePin]
    rounds: Mapping[str, RoleRound]
    nodes: Mapping[str, Node]
    now: int
    deleted: dict[str, int] = field(default_factory=dict)

    def apply(self, action: Action) -> str:
        """Raises ActionRefused."""
        name, key, id, host = (str(action.get(part) or "") for part in ("action", "volume", "id", "node"))
        pin = self.pins.get(key)
        if name == "promote_volume":
            return self._promote(key, host)
        if name == "pin_volume":
            return self._pin(key, host)
        if name == "pin_volume_for_dump":
            if pin is not None and not pin.awaits_dump:
                raise ActionRefused(f"{key} was created meanwhile; repeat the command")
            message = self._pin(key, host)
            self.pins[key] = replace(self.pins[key], awaits_dump=True)
            return message
        if pin is None:
            raise ActionRefused(f"unknown volume `{key}`")
        if host and host not in self.nodes:
            raise ActionRefused(f"unknown node `{host}`; known are {', '.join(self.nodes)}")
        if pin.lock is not None and pin.lock.id != id:
            raise ActionRefused(
                f"{key} is locked for {pin.lock.reason}; the lock of a killed command expires in {LEASE_MS // 1000} s"
            )
        if name == "check_volume_move":
            return " ".join(self._check_move(key, host))
        if name == "forget_volume":
            if users := [f"{this.name}/{user}" for this in self._roles(key) for user in _users(this, key)]:
                raise ActionRefused(f"{key} is used by {', '.join(users)}")
            self.deleted[key] = max(self.now, self.pins.pop(key).ts + 1)
            return f"volume {key} is forgotten"
        if name == "unlock_volume":
            pin = pin if host in ("", pin.host) else moved(pin, host, self.now, exists=False)
            self.pins[key] = replace(pin, lock=None)
            return f"volume {key} is unlocked on {pin.host}"
        if name == "renew_volume_lock" and pin.lock is None:
            raise ActionRefused(f"the lock on {key} has expired")
        lock = pin.lock or VolumeLock(id=id, reason=str(action.get("reason") or "an operator")[:100], until_ts=0)
        self.pins[key] = replace(pin, lock=replace(lock, until_ts=self.now + LEASE_MS))
        return f"volume {key} is locked for {lock.reason}"

    def _pin(self, key: str, host: str) -> str:
        """Choose the node of a volume that is restored before its project is deployed."""
        if host not in self.nodes or self.nodes[host].state != "alive":
            raise ActionRefused(f"node `{host}` is not alive")
        pin = self.pins.setdefault(key, moved(None, host, max(self.now, self.deleted.get(key, 0)), exists=False))
        if pin.host != host:
            raise ActionRefused(f"{key} is on {pin.host} already")
        return f"volume {key} will be on {host}"

    def _promote(self, key: str, host: str) -> str:
        """Make a stale copy the live one, which gives up all later writes."""
        pin, holders = self.pins.get(key), holders_of(key, self.nodes)
        if host not in holders:
            raise ActionRefused(f"`{host}` has no copy of {key}, or is dead")
        if pin is not None and pin.lock is not None:
            raise ActionRefused(f"{key} is locked for {pin.lock.reason}")
        if (
            pin is not None
            and pin.exists
            and not is_gone(key, pin, self.nodes)
            and self.nodes[pin.host].state != "dead"
        ):
            raise ActionRefused(f"the live copy of {key} is on {pin.host}, which is not dead")
        self.pins[key] = moved(pin, host, max(self.now, self.deleted.get(key, 0)), exists=True)
        return f"the copy of {key} on {host} is live"

    def _check_move(self, key: str, host: str) -> list[str]:
        """The volumes that must move together with this one. Refuses a node on which their users could not run."""
        node, (sandbox, _, name) = self.nodes.get(host), key.partition("/")
        if node is None or (node.state, node.mode) != ("alive", "active"):
            raise ActionRefused(f"node `{host}` is not alive and active")
        together = {name}
        for this in self._roles(key):
            together.update(*(group for group in volume_groups(this) if name in group))
            for user, setup in setups_of(this):
                if together.isdisjoint(binding_volumes(this, setup)):
                    continue
                if user in this.role.daemons and (rule := node.unmet(this.role.daemons[user].placement.require)):
                    raise ActionRefused(f"{this.name}/{user} requires `{rule}`, which {host} does not satisfy")
                if not this.can_run(node, setup.image):
                    raise ActionRefused(f"{host} is {node.architecture}, and cannot run the image {setup.image}")
                if not node.has_image(sandbox, setup.image):
                    raise ActionRefused(f"{host} does not have the image {setup.image} yet")
        for one in sorted(together):
            self._refuse_stale_copy(sandbox, one, host)
        return [f"{sandbox}/{one}" for one in sorted(together)]

    def _refuse_stale_copy(self, sandbox: str, name: str, target: str) -> None:
        """A move hides the source for a moment, and an older leader would follow a copy on a third node."""
        pin = self.pins.get(key := f"{sandbox}/{name}")
        holders = set(holders_of(key, self.nodes))
        if pin is not None and pin.host in holders and (stale := min(holders - {pin.host, target}, default=None)):
            raise ActionRefused(f"{stale} has a stale copy; `manor volumes remove {key} --node {stale}` deletes it")

    def update_locks(self, wake: Callable[[int], None]) -> None:
        """Expire leases, and mark those whose users had left the previous schedule and have now exited."""
        for key, pin in self.pins.items():
            if pin.lock is not None:
                wake(pin.lock.until_ts)
                stopped = not any(_is_in_use(this, key, pin.host) for this in self._roles(key))
                lock = replace(pin.lock, stopped=stopped) if self.now < pin.lock.until_ts else None
                self.pins[key] = replace(pin, lock=lock)

    def _roles(self, key: str) -> list[RoleRound]:
        return [this for this in self.rounds.values() if this.sandbox == key.partition("/")[0]]


def _users(this: RoleRound, key: str) -> list[str]:
    return sorted({name for name, setup in setups_of(this) if key.partition("/")[2] in binding_volumes(this, setup)})


def _is_in_use(this: RoleRound, key: str, host: str) -> bool:
    users = _users(this, key)
    return any(run.command in users for run in this.state.runs.values()) or any(
        user in this.state.place or this.lingering(user, "a", host) or this.lingering(user, "b", host) for user in users
    )
