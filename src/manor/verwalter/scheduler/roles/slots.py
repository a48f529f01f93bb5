"""A role's two slots, `a` and `b`: starting and finishing an update, and the history of versions that have served.

An update fills the free slot with the new version and ends by dropping one of the two. lithos entries are named
`DAEMON-a` or `DAEMON-b`. A daemon whose image and config did not change keeps its entry name in the new slot, so
lithos sees no change and does not restart it.

A role that has never served has nothing to protect, so its version is replaced at once, without an update. Such a
version, like a forced one, enters the history only if it has come up. No rollback leads to one that never worked.
"""

from __future__ import annotations

from collections.abc import Container, Iterator
from typing import Final

import msgspec

from manor.model.declaration import Pin
from manor.model.release import ReleaseSpec
from manor.model.responses import Phase
from manor.model.role_state import AdvancingUpdate, Failure, ForwardUpdate, Slot, Update, has_only_migrations
from manor.model.rules.nodes import COMPLETED, READY
from manor.model.rules.role import RoleRound, other_slot
from manor.model.rules.shortages import note_room
from manor.model.rules.starts import instance_reports
from manor.model.versions import version_key

# How many versions can be rolled back, one after another.
HISTORY_MAX: Final = 50
_FAILURES_KEPT: Final = 20
BY_OPERATOR: Final = "rolled back by an operator"


def begin(
    role: RoleRound,
    version: str,
    *,
    auto: bool = False,
    restart: Container[str] = (),
    kind: type[AdvancingUpdate] = ForwardUpdate,
) -> None:
    """Start an update to a version, possibly the current one. Daemons in `restart` are replaced even if unchanged."""
    state, target = role.state, other_slot(role.state.slot)
    state.restart_error = None
    # Any age counts, because a script may deploy again within `min-age`.
    served = has_served(role, any_age=True)
    state.place = {
        daemon: {state.slot: slots[state.slot]} for daemon, slots in state.place.items() if state.slot in slots
    }
    if not served:
        # The old entries go at once, because one that lithos refuses would block the new ones too.
        replace(role, target, version, auto=auto, restart=restart)
        state.preparing_ts, state.preparing, state.preparing_run, state.preparing_tries = 0, 0, None, 0
        state.preparing_errors = {}
        return
    _fill(role, target, version, restart=restart)
    state.update = kind(
        id=f"{role.now}-{version}",
        source=state.slot,
        target=target,
        started_ts=role.now,
        step_ts=role.now,
        goal_ts=role.now,
        auto=auto,
    )
    note_room(role, state.update)
    role.refresh_role()


def replace(role: RoleRound, slot: str, version: str, *, auto: bool = False, restart: Container[str] = ()) -> None:
    """Switch to a version at once, without an update."""
    state = role.state
    if slot not in state.slots or state.slots[slot].version != version:
        _fill(role, slot, version, restart=restart)
    is_unavailable = state.unproven or version != state.version
    activate(role, slot, auto=auto)
    state.unproven = is_unavailable
    state.came_up_ts = None
    state.version_ts = role.now
    _drop_other(role)


def finish(role: RoleRound, slot: str) -> None:
    """End the update on its target slot, or on its source after a rollback."""
    state, update = role.state, role.state.update
    assert update is not None
    source, target = (state.slots[name].version for name in (update.source, update.target))
    activate(role, slot, auto=update.auto)
    if slot == update.target:
        state.version_ts, state.rejected_setups = role.now, {}
        role.say(f"updated {source} -> {target}" if source != target else f"all instances of {target} are new")
    elif has_only_migrations(update):
        role.say(f"the migrations of {source} have ended: {state.restart_error or 'done'}")
    else:
        role.say(f"back on {source}")
    _drop_other(role)


def force_kept_update(role: RoleRound, update: Update, reason: str) -> None:
    """End an update on its target, which has not come up, so that another can follow without starting the old code.

    No rollback may lead to that target.
    """
    state = role.state
    version = state.slots[update.target].version
    _keep_serving_instances(role, update)
    placed = [daemon for daemon in state.slots[update.target].daemons if any(state.place.get(daemon, {}).values())]
    down = [daemon for daemon in placed if role.is_down(daemon)]
    replace(role, update.target, version)
    reject(role, version, Failure(ts=role.now, reason=reason, manual=True, daemon=min(down, default="")))


def _keep_serving_instances(role: RoleRound, update: Update) -> None:
    """Move the old instances of the daemons whose new ones are not ready into the target slot, in place of those."""
    state = role.state
    source, target = state.slots[update.source], state.slots[update.target]
    daemons = [
        daemon
        for daemon in role.changed_daemons(update.target)
        if role.is_serving(daemon, update.source) and not role.is_serving(daemon, update.target)
    ]
    if not daemons:
        return
    # Otherwise the new instances would be tried again, as for a changed declaration.
    state.rejected_setups = target.daemons
    state.slots[update.target] = msgspec.structs.replace(
        target,
        daemons=target.daemons | {daemon: source.daemons[daemon] for daemon in daemons},
        suffixes=target.suffixes | {daemon: role.suffix(daemon, update.source) for daemon in daemons},
    )


def end_hopeless_revert(role: RoleRound) -> None:
    """End a revert whose old version does not come up either, so that a fix can follow."""
    update = role.state.update
    if update is not None and update.phase is Phase.REVERTING and is_lost(role):
        finish(role, update.source)


def activate(role: RoleRound, slot: str, *, auto: bool) -> None:
    """Make a slot's version the current one. Instances of unchanged daemons move to it without a restart."""
    state = role.state
    for daemon in filter(role.is_unchanged, state.slots[slot].daemons):
        if state.slot in state.place.get(daemon, {}):
            state.place[daemon] = {slot: state.place[daemon][state.slot]}
        if state.slot in state.ports.get(daemon, {}):
            state.ports[daemon] = {slot: state.ports[daemon][state.slot]}
    state.slot = slot
    if state.slots[slot].version != state.version:
        _record(role, state.slots[slot].version, auto=auto)


def find_missing_image(role: RoleRound, version: str) -> str | None:
    """Return why a version cannot be started again, if no node has one of its images."""
    for setup in role.new_slot(version).daemons.values():
        if not any(not node.reported or node.has_image(role.sandbox, setup.image) for node in role.nodes.values()):
            return f"no node has the image {setup.image} of {version} any more; deploy that code again"
    return None


def _fill(role: RoleRound, slot: str, version: str, *, restart: Container[str]) -> None:
    """Put a version into the free slot."""
    state = role.state
    new = role.new_slot(version)
    # A suffix is stored only where it differs from the slot's name.
    suffixes = {daemon: suffix for daemon, suffix in _next_suffixes(role, new, restart) if suffix != slot}
    # Completions of earlier versions are forgotten, because the new slot may reuse their entry names.
    state.completed = {
        daemon: completion
        for daemon, completion in state.completed.items()
        if completion.entry == role.entry(daemon, state.slot)
    }
    state.slots = {state.slot: state.slots[state.slot], slot: msgspec.structs.replace(new, suffixes=suffixes)}


def _next_suffixes(role: RoleRound, new: Slot, restart: Container[str]) -> Iterator[tuple[str, str]]:
    """Yield the entry suffix of each daemon that both versions have. Changing it replaces the daemon's instances."""
    old = role.state.slots[role.state.slot]
    declared_before = role.role_of(old).daemons
    declared = role.role_of(new).daemons
    kept = sorted(old.daemons.keys() & new.daemons.keys() & declared.keys())
    replaced = role.releases.usable.get(new.version, ReleaseSpec()).with_dependents(
        daemon
        for daemon in kept
        if daemon in restart
        or old.daemons[daemon] != new.daemons[daemon]
        or declared_before[daemon].placement != declared[daemon].placement
    )
    for daemon in kept:
        suffix = role.suffix(daemon, role.state.slot)
        yield daemon, other_slot(suffix) if daemon in replaced else suffix


def _drop_other(role: RoleRound) -> None:
    state = role.state
    state.update, state.slots, state.retired_ts = None, {state.slot: state.slots[state.slot]}, role.now
    role.wait = None
    role.refresh_role()


# Which versions have served.


def history(role: RoleRound) -> list[str]:
    """Return the versions that served before the current one and were not rolled back, oldest first."""
    return [*role.state.earlier, role.state.previous] if role.state.previous is not None else []


def _record(role: RoleRound, version: str, *, auto: bool) -> None:
    """Update the history of versions.

    The history is a stack: a new version pushes the current one, and a return to an older one pops down to it.
    """
    state, stack = role.state, history(role)
    is_downgrade = version in stack or (not is_manual(role) and version_key(version) < version_key(state.version))
    if is_downgrade and not auto and state.version not in state.failed:
        # Otherwise `latest` or a pin would start that version again.
        reject(role, state.version, Failure(ts=role.now, reason=BY_OPERATOR, manual=True))
    if version in stack:
        del stack[stack.index(version) :]
    elif (not state.unproven or state.came_up_ts is not None) and state.version not in state.failed:
        stack.append(state.version)
    state.earlier, state.previous = stack[-HISTORY_MAX:-1], stack[-1] if stack else None
    state.version, state.version_ts, state.unproven = version, role.now, False
    state.came_up_ts = None
    state.failed.pop(version, None)


def forget(role: RoleRound, version: str) -> None:
    """Take a version out of the history, so that no rollback leads to it."""
    stack = [served for served in history(role) if served != version]
    role.state.earlier = stack[:-1]
    role.state.previous = stack[-1] if stack else None


def credit_rollbacks(role: RoleRound, by: str) -> None:
    """Name the operator of the rollbacks that an action has just begun, also in linked roles."""
    for state in (member.state for member in (role, *role.partners)):
        state.failed = {
            version: msgspec.structs.replace(failure, by=by)
            if failure.manual and failure.ts == role.now and not failure.by
            else failure
            for version, failure in state.failed.items()
        }


def reject(role: RoleRound, version: str, failure: Failure) -> None:
    """Keep automatic updates away from a version until an operator starts it again."""
    known = {name: earlier for name, earlier in role.state.failed.items() if name in role.releases.usable}
    if is_manual(role):
        # Old failures can go: nothing starts those versions again, and the release log keeps the reasons.
        needed = {*sorted(known, key=lambda name: known[name].ts)[-_FAILURES_KEPT:], *history(role)}
        known = {name: earlier for name, earlier in known.items() if name in needed}
    role.state.failed = known | {version: failure}


def is_manual(role: RoleRound) -> bool:
    """Return whether only operators change the role's version."""
    policy, override = role.declaration.version, role.state.auto_update
    return not isinstance(policy, Pin) and not (override[0] if override is not None else policy == "latest")


def has_served(role: RoleRound, *, any_age: bool = False) -> bool:
    """Return whether an instance of the role was ever ready, if it has any. Also records that in the state."""
    state = role.state
    # Both run only the dependencies of a command, so they must not become the target of a rollback.
    if state.preparing_ts is not None or role.is_setup_release(state.version):
        return False
    if state.unproven or not state.served:
        ready = _ready_counts(role, any_age=any_age)
        _note_coming_up(role)
        are_all_ready = not role.declaration.daemons or (bool(ready) and all(ready))
        is_available = are_all_ready or _has_lasted(role, any_age=any_age)
        state.served = state.served or is_available or any(ready)
        if is_available:
            state.unproven, state.came_up_ts = False, None
    return state.served


def _ready_counts(role: RoleRound, *, any_age: bool) -> list[int]:
    """Return how many instances are ready, for each placed daemon of the current version."""
    slot = role.state.slot
    placed = {daemon: role.placed(daemon, slot) for daemon in role.declaration.daemons}
    return [role.ready(daemon, slot, hosts, any_age=any_age) for daemon, hosts in placed.items() if hosts]


def _note_coming_up(role: RoleRound) -> None:
    """Record when the version was first ready. Only a failure of its own takes that back, not the loss of a node."""
    state = role.state
    ready = _ready_counts(role, any_age=True)
    # The wanted counts are not known before the round's placement.
    counted = role.wanted.keys() | role.hosts.keys()
    is_placed = bool(counted) and all(role.placed(daemon, state.slot) for daemon in counted if role.total(daemon))
    if state.came_up_ts is None and is_placed and ready and all(ready):
        state.came_up_ts = role.now
    if state.came_up_ts is not None and _has_failed_since(role, state.came_up_ts):
        state.came_up_ts = None


def _has_failed_since(role: RoleRound, since: int) -> bool:
    """Return whether an instance of the current version has exited since then, or is stabilizing after a crash."""
    slot = role.state.slot
    for daemon in role.state.slots[slot].daemons:
        for _, instance in instance_reports(role, daemon, slot):
            has_exited = bool(instance.restarts) or instance.exit_status is not None
            has_stayed_up = instance.state == READY and instance.since <= since
            if has_exited and not has_stayed_up and instance.state != COMPLETED:
                return True
            if role.is_stabilizing(daemon, slot, instance):
                return True
    return False


def _has_lasted(role: RoleRound, *, any_age: bool) -> bool:
    """Return whether `min-age` has passed since the version came up, whatever has become of its nodes."""
    if role.state.came_up_ts is None:
        return False
    available_at = role.state.came_up_ts + (0 if any_age else int(role.declaration.update.min_age * 1000))
    if role.now < available_at:
        role.wake(available_at)
    return role.now >= available_at


def is_lost(role: RoleRound) -> bool:
    """Return whether no instance of some daemon serves, old or new: the version before may never have come up."""
    for daemon in role.declaration.daemons:
        placed = {slot: role.placed(daemon, slot) for slot in role.state.slots}
        if any(placed.values()) and not any(role.ready(daemon, slot, hosts) for slot, hosts in placed.items()):
            return True
    return False
