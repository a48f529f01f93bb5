"""Apply `model/volumes/hazards.py` to the changes of version that the scheduler or the web UI starts."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from manor.model.actions import Action, ForceVersion, Revert, Rollback, StartUpdate
from manor.model.release import ReleaseSpec, ServiceRecord
from manor.model.responses import Phase
from manor.model.role_state import Setup, Update
from manor.model.rules.role import RoleRound
from manor.model.versions import version_key
from manor.model.volumes.hazards import HazardKind, VolumeHazard, find_hazards
from manor.model.volumes.mounts import ServiceMounts
from manor.verwalter.scheduler.roles import slots

_SERVED_AFTER_MS: Final = 3_000  # without a health check, even an instance that crashes at its start is briefly ready


def is_earlier(role: RoleRound, version: str) -> bool:
    """Return whether a change to the version would be a rollback."""
    return version in slots.history(role) or version_key(version) < version_key(role.state.version)


def hazards_of_change(role: RoleRound, version: str) -> list[VolumeHazard]:
    """Return the hazards of going from the current version to another."""
    current = _mounts(role, role.state.version)
    wanted = _mounts(role, version)
    hazards = find_hazards(
        role.sandbox or "", current, wanted, existing_volumes(role), is_rollback=is_earlier(role, version)
    )
    stores = role.state.used_stores()
    return [hazard for hazard in hazards if not hazard.is_mistaken(role.state.without_data, stores)]


def hazards_of_revert(role: RoleRound) -> list[VolumeHazard]:
    """Return the hazards of undoing the running update.

    Only a daemon that has served has new data. One that the update adds may be removed again, which keeps its volume:
    a new cache must not keep a broken site from being rolled back.
    """
    update = role.state.update
    if update is None or update.phase is Phase.REVERTING or not update.served:
        return []
    source = role.state.slots[update.source]
    target = role.state.slots[update.target]

    def has_new_data(hazard: VolumeHazard) -> bool:
        if hazard.kind is HazardKind.DELETED or hazard.service not in update.served:
            return False
        is_added = hazard.kind is HazardKind.UNMOUNTED and hazard.service not in source.daemons
        return not is_added

    current = _mounts(role, target.version)
    wanted = _mounts(role, source.version)
    hazards = find_hazards(role.sandbox or "", current, wanted, existing_volumes(role), is_rollback=True)
    return list(filter(has_new_data, hazards))


def hazards_of_action(role: RoleRound, action: Action, rollback_target: str | None) -> list[VolumeHazard]:
    """Return the hazards of an operator's action, also for the linked roles that would go along."""
    if not isinstance(action, StartUpdate | ForceVersion | Rollback | Revert):
        return []
    version = None if isinstance(action, Revert) else action.version or rollback_target
    update = role.state.update
    roles = [role, *role.partners]
    if update is not None and (isinstance(action, Revert) or version == role.state.slots[update.source].version):
        return [hazard for member in roles for hazard in hazards_of_revert(member)]
    if version is None:
        return []
    return [
        hazard for member in roles if version in member.releases.usable for hazard in _hazards_of_jump(member, version)
    ]


def _hazards_of_jump(role: RoleRound, version: str) -> list[VolumeHazard]:
    """Return the hazards of going to a version, even in an update, where a daemon that has served has new data."""
    update = role.state.update
    if update is None or update.phase is Phase.REVERTING:
        return hazards_of_change(role, version)
    target = role.state.slots[update.target].version
    if version == target:  # it only completes the update
        return []
    served = _mounts(role, target)
    wanted = _mounts(role, version)
    after = find_hazards(
        role.sandbox or "", served, wanted, existing_volumes(role), is_rollback=is_earlier(role, version)
    )
    before = [hazard for hazard in hazards_of_change(role, version) if hazard.service not in update.served]
    return [*before, *(hazard for hazard in after if hazard.service in update.served)]


def record_served(role: RoleRound, update: Update) -> None:
    """Note which new daemons have served. By the time that the update fails, they may be down."""
    for daemon in role.changed_daemons(update.target):
        setup = role.state.slots[update.target].daemons[daemon]
        if daemon in update.served or not (setup.volumes or setup.shipped_volumes):
            continue
        hosts = role.placed(daemon, update.target)
        if role.ready(daemon, update.target, hosts, age_ms=_SERVED_AFTER_MS):
            update.served = [*update.served, daemon]


def _mounts(role: RoleRound, version: str) -> Mapping[str, ServiceMounts]:
    """Return the volumes of a version's services, including those that only the role declares."""
    slot = role.new_slot(version)
    release = role.releases.usable.get(version, ReleaseSpec())

    def records(setups: Mapping[str, Setup], released: Mapping[str, ServiceRecord]) -> dict[str, ServiceRecord]:
        return {
            name: replace(
                released.get(name, ServiceRecord()), named_volumes=setup.volumes, shipped_volumes=setup.shipped_volumes
            )
            for name, setup in setups.items()
        }

    daemons = records(slot.daemons, release.daemons)
    commands = records(slot.commands, release.commands)
    return ReleaseSpec(daemons=daemons, commands=commands, role=slot.declaration).service_mounts


def existing_volumes(role: RoleRound) -> set[str]:
    prefix = f"{role.sandbox}/"
    names = {key.removeprefix(prefix) for key, pin in role.pins.items() if key.startswith(prefix) and pin.has_existed}
    for node in role.nodes.values():
        names.update(node.sandbox(role.sandbox).volumes or ())
    return names
