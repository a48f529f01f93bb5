"""Updates that start by themselves: `version: latest`, a pin, a changed declaration, and roles linked by `with`."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from manor.model.declaration import Pin
from manor.model.responses import Phase
from manor.model.role_state import Slot
from manor.model.rules.role import RoleRound
from manor.verwalter.scheduler.roles import jobs, rollback, slots
from manor.verwalter.scheduler.roles.volume_hazards import hazards_of_change, is_earlier


def follow_policy(role: RoleRound) -> None:
    """Start an update to the newest or pinned version, or to a changed declaration of the current one."""
    state, policy = role.state, role.declaration.version
    pin = policy.pin if isinstance(policy, Pin) else None
    if pin is not None and state.pin not in (None, pin):  # pinning a version anew asks for it, rolled back or not
        state.failed.pop(pin, None)
    state.pin = pin
    goal = None if slots.is_manual(role) else pin or next(iter(role.releases.newest_first), None)
    if goal is not None and goal in role.releases.usable and goal != state.version and goal not in state.failed:
        _begin_when_idle(role, goal, "automatic", auto=True)
    elif state.update is None:
        _follow_declaration(role)


def _follow_declaration(role: RoleRound) -> None:
    state = role.state
    slot, declared = state.slots[state.slot], role.new_slot(state.version)
    if not differs(declared, slot):
        state.rejected_setups = {}
    elif declared.daemons != state.rejected_setups:
        if not _is_migrating(role):
            role.say(f"the declaration of {state.version} has changed")
            slots.begin(role, state.version, auto=True)
        return
    daemons = {key: slot.daemons.get(key, setup) for key, setup in declared.daemons.items()}
    state.slots = {state.slot: msgspec.structs.replace(declared, daemons=daemons, suffixes=slot.suffixes)}


def differs(now: Slot, before: Slot) -> bool:
    """Return whether instances would be started with something else today.

    Daemons that are new or gone do not count.
    """
    common = now.daemons.keys() & before.daemons.keys()
    return any(now.daemons[name] != before.daemons[name] for name in common)


def follow_partners(role: RoleRound) -> None:
    """Join a partner's update if this role has a release of the same version."""
    for partner in role.partners:
        update, version = partner.state.update, partner.incoming_version
        if update is not None and version is not None and will_join(role, partner):
            _begin_when_idle(role, version, f"with {partner.name}", auto=update.auto)


def will_join(role: RoleRound, partner: RoleRound) -> bool:
    """Return whether the role has yet to start the update that its partner is running."""
    update, version = partner.state.update, partner.incoming_version
    if update is None or version is None or update.rollback or isinstance(role.declaration.version, Pin):
        return False
    if version not in role.releases.usable or version == role.state.version or role.incoming_version is not None:
        return False
    failure = role.state.failed.get(version)
    return update.phase is not Phase.SWITCHED and (failure is None or failure.ts < update.started_ts)


def _begin_when_idle(role: RoleRound, version: str, why: str, *, auto: bool) -> None:
    state = role.state
    slots.end_hopeless_revert(role)
    if state.update is None and not _is_migrating(role):
        role.say(f"update {state.version} -> {version} ({why})")
        state.failed.pop(version, None)
        slots.begin(role, version, auto=auto)
        if auto:
            _pause_hazardous_rollback(role, version)


def _pause_hazardous_rollback(role: RoleRound, version: str) -> None:
    """Pause an update that has just begun, if a lowered pin or a deleted release would take data from a service."""
    if role.state.update is None or not is_earlier(role, version):
        return
    if hazards := hazards_of_change(role, version):
        remedy = f"`manor rollback -p {role.name}` keeps {role.state.version}; or resume the update in the web UI"
        rollback.pause_update(role, f"{hazards[0].consequence}; {remedy}")


def _is_migrating(role: RoleRound) -> bool:
    run = role.state.preparing_run
    return run is not None and jobs.outcome(role, run) is None


def link_partners(roles: Mapping[str, RoleRound]) -> None:
    """Give each role all others that it is connected to by `with`, in either direction."""
    groups = {name: {name} for name in roles}
    for name, role in roles.items():
        for other in roles.keys() & role.declaration.with_:
            group = groups[name] | groups[other]
            groups |= dict.fromkeys(group, group)
    for name, role in roles.items():
        role.partners = [roles[other] for other in sorted(groups[name] - {name})]
