"""Connect `manor.model.volumes.policy.actions` to a scheduling round."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field

from manor.model import cluster_actions as actions
from manor.model.rules.nodes import Node
from manor.model.rules.residents import Occupancy, followers
from manor.model.rules.role import RoleRound
from manor.model.volumes.pin import VolumePin
from manor.model.volumes.policy.actions import PinActions, VolumeActionRefused
from manor.verwalter.scheduler.roles.operator_actions import ActionRefused
from manor.verwalter.scheduler.roles.replication_round import volumes_in_use_by_commands
from manor.verwalter.scheduler.roles.volume_facts import owners_of, role_facts


@dataclass(frozen=True, slots=True)
class VolumeActions:
    pins: dict[str, VolumePin]
    rounds: Mapping[str, RoleRound]
    nodes: Mapping[str, Node]
    now: int
    deleted: dict[str, int] = field(default_factory=dict)

    def apply(self, action: actions.VolumeAction) -> str:
        """Apply an action on a volume. Raises ActionRefused."""
        try:
            return _dispatch(self._policy([action.volume]), action)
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


def _dispatch(policy: PinActions, action: actions.VolumeAction) -> str:
    key = action.volume
    match action:
        case actions.PromoteVolume():
            return policy.promote(key, action.node)
        case actions.PinVolume():
            return policy.pin(key, action.node)
        case actions.PinVolumeForDump():
            return policy.pin_for_dump(key, action.node)
        case actions.ForgetVolume() if key in policy.deleted and key not in policy.pins:
            return f"volume {key} is forgotten"
    policy.require_access(key, action.id, action.node)
    match action:
        case actions.CheckVolumeMove():
            return " ".join(policy.check_move(key, action.node))
        case actions.NoteVolumeSave():
            return policy.note_save(key, action.place[:200], action.size)
        case actions.ForgetVolume():
            return policy.forget(key)
        case actions.MoveReplicatedVolume():
            return policy.hand_over(key, action.node)
        case actions.AbandonReplicatedVolume():
            return policy.abandon(key)
        case actions.UnlockVolume():
            return policy.unlock(key, action.node, is_filled=bool(action.filled))
        case actions.RenewVolumeLock():
            return policy.renew_lock(key)
        case actions.LockVolume():
            reason = action.reason[:100] or "an operator"
            return policy.lock(key, action.id, reason, replaces_data=bool(action.replaces_data))
    raise VolumeActionRefused(f"unknown action `{action.name()}`")
