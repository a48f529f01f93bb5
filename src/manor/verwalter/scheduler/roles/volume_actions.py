"""Connect `manor.volumes.policy.actions` to a scheduling round."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import Final

from manor.model.rules.nodes import Node
from manor.model.rules.residents import Occupancy, followers
from manor.model.rules.role import RoleRound
from manor.verwalter.scheduler.roles.operator_actions import Action, ActionRefused
from manor.verwalter.scheduler.roles.replication_round import volumes_in_use_by_commands
from manor.verwalter.scheduler.roles.volume_facts import owners_of, role_facts
from manor.volumes.coordinator import LEASE_MS as LEASE_MS
from manor.volumes.pin import VolumePin
from manor.volumes.policy.actions import PinActions, VolumeActionRefused

ACTIONS: Final = (
    "check_volume_move",
    "lock_volume",
    "renew_volume_lock",
    "unlock_volume",
    "forget_volume",
    "promote_volume",
    "note_volume_save",
    "pin_volume",
    "pin_volume_for_dump",
    "move_replicated_volume",
    "abandon_replicated_volume",
)


@dataclass(frozen=True, slots=True)
class VolumeActions:
    pins: dict[str, VolumePin]
    rounds: Mapping[str, RoleRound]
    nodes: Mapping[str, Node]
    now: int
    deleted: dict[str, int] = field(default_factory=dict)

    def apply(self, action: Action) -> str:
        """Apply an action on a volume. Raises ActionRefused."""
        try:
            return self._policy([str(action.get("volume"))]).apply(action)
        except VolumeActionRefused as error:
            raise ActionRefused(str(error)) from error

    def check_move(self, key: str, host: str) -> list[str]:
        """Return the volumes that must move together. Raises ActionRefused."""
        try:
            return self._policy([key]).check_move(key, host)
        except VolumeActionRefused as error:
            raise ActionRefused(str(error)) from error

    def has_room(self, keys: Collection[str], host: str) -> bool:
        """Return whether all instances of these volumes' services fit on a node, beside its other daemons."""
        names = {key.partition("/")[2] for key in keys}
        owners = owners_of(keys, self.rounds.values())
        newcomers = [resident for role in owners for resident in followers(role, names, host)]
        return Occupancy(self.rounds.values(), self.nodes).admits(host, newcomers)

    def update_locks(self, wake: Callable[[int], None]) -> None:
        self._policy([key for key, pin in self.pins.items() if pin.lock is not None]).update_locks(wake)

    def _policy(self, keys: list[str]) -> PinActions:
        rounds = owners_of(keys, self.rounds.values())
        roles = [role_facts(role) for role in rounds]
        in_use = volumes_in_use_by_commands(rounds, self.pins)
        return PinActions(self.pins, roles, in_use, self.nodes, self.now, self.deleted)
