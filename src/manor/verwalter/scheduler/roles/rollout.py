"""Advance an update by one round: judge its new instances, take the steps that are due, and end it.

`up-timeout` counts from the last progress, during the waits that `model/updates/waits.py` names. A rollback has no time
limit, because there is nothing else to return to.
"""

from __future__ import annotations

from manor.model.responses import Phase
from manor.model.role_state import Update
from manor.model.rules.role import RoleRound
from manor.model.rules.starts import (
    describe_initialization,
    final_failure,
    initializing_daemon,
    is_database_initializing,
)
from manor.model.updates.failing_checks import find_failing_checks, note_unready
from manor.model.updates.waits import Clock, Wait, WaitKind
from manor.verwalter.scheduler.roles import jobs
from manor.verwalter.scheduler.roles.auto_update import will_join
from manor.verwalter.scheduler.roles.data_checks import is_taking_baseline
from manor.verwalter.scheduler.roles.database_stores import find_empty_start
from manor.verwalter.scheduler.roles.rollback import fail_update, revert_update
from manor.verwalter.scheduler.roles.slots import activate, finish
from manor.verwalter.scheduler.roles.unready_successors import find_safe_rollback, forget_unready
from manor.verwalter.scheduler.roles.update_health import find_health_wait, track_previous_owner, why_unhealthy
from manor.verwalter.scheduler.roles.update_steps import IMAGES_WITHIN_MS, go_back, go_forward, run_migrations
from manor.verwalter.scheduler.roles.volumes import has_locked_volume


def advance(role: RoleRound) -> None:
    """Let the update go on as far as it may in this round."""
    state = role.state
    update = state.update
    assert update is not None
    track_previous_owner(role, update)
    note_unready(role, update)
    for fault in find_failing_checks(role, update):
        role.failed_daemons.setdefault(fault.subject, fault.text)
    if update.is_paused:
        if not _has_pause_expired(role, update):
            return
        revert_update(role, "it was paused for too long")
    if has_locked_volume(role):
        _suspend_timeout(role, update)
    match state.phase:
        case Phase.MIGRATING:
            # No health check applies: the release may fail until then.
            if (wait := run_migrations(role, update)) is None:
                finish(role, update.source)
            _await(role, update, wait)
            return
        case Phase.PROGRESSING | Phase.HOLDING | Phase.SWITCHED:
            if is_taking_baseline(role):
                _await(role, update, Wait(WaitKind.FINGERPRINT))
                return
            _judge_new_instances(role, update)
        case Phase.REVERTING:
            forget_unready(update)
    if update.is_paused:
        return
    if (wait := find_health_wait(role)) is not None:
        _await(role, update, wait)
        return
    match state.phase:
        case Phase.PROGRESSING | Phase.HOLDING:
            wait = go_forward(role, update)
            role.complete = wait is None
            _await(role, update, wait)
        case Phase.SWITCHED:
            _keep_old(role, update)
    # If a step has just failed, reverting starts in the same round.
    if state.phase is Phase.REVERTING:
        if (wait := go_back(role, update)) is None:
            finish(role, update.source)
        _await(role, update, wait)


def _await(role: RoleRound, update: Update, wait: Wait | None) -> None:
    """Show a wait, and apply it to the update's deadline."""
    if wait is None:
        return
    if wait.kind is WaitKind.JOB and (ended := jobs.outcome(role, update.run or "")) is not None:
        fail_update(role, f"{wait.subject} failed: {ended.text}", entries=[wait.subject])
        return
    role.waits_for = role.waits_for or wait.describe(role.name)
    if wait.until is not None:
        role.wake(wait.until)
    if wait.clock is Clock.SUSPENDED:
        _suspend_timeout(role, update)
    elif wait.clock is Clock.RUNS:
        _check_timeout(role, update, wait.describe(role.name))


def _has_pause_expired(role: RoleRound, update: Update) -> bool:
    """Return whether the pause has lasted for `pause-limit`. Sets `waits_for`."""
    assert update.paused_ts is not None
    role.waits_for = f"paused: {update.reason}" if update.reason else "paused"
    limit = role.declaration.update.pause_limit
    if limit is None:
        return False
    ends_at = update.paused_ts + int(limit * 1000)
    role.wake(ends_at)
    return role.now >= ends_at


def _judge_new_instances(role: RoleRound, update: Update) -> None:
    """Revert or pause the update if they have failed, unless one of them may be initializing its data."""
    empty = find_empty_start(role)
    if empty is not None and not is_database_initializing(role, besides=empty.daemon):
        # Whatever `on-failure` says: there is nothing to inspect, and the service is down until the rollback.
        revert_update(role, empty.reason, [role.entry(empty.daemon, update.target)])
    elif (fault := find_safe_rollback(role)) is not None:
        fail_update(role, fault)
    elif (daemon := initializing_daemon(role)) is not None:
        role.waits_for = describe_initialization(role, daemon)
        _suspend_timeout(role, update)
    elif fault := final_failure(role, update.target) or why_unhealthy(role):
        fail_update(role, fault)


def _suspend_timeout(role: RoleRound, update: Update) -> None:
    """Keep at least half of `up-timeout` for what follows a wait that says nothing against the release."""
    half_ms = int(role.declaration.update.up_timeout * 500)
    if role.now - update.goal_ts >= half_ms:
        update.goal_ts = role.now
    role.wake(update.goal_ts + half_ms + 1)


def complete(role: RoleRound) -> None:
    """End an update whose new instances are all ready, once those of the role's partners are too."""
    update = role.state.update
    if update is None or not role.complete:
        return
    for other in role.partners if role.incoming_version is not None else ():
        if will_join(other, role) or (other.incoming_version not in (None, other.state.version) and not other.complete):
            _await(role, update, Wait(WaitKind.PARTNER_UPDATE, other.name))
            return
    if role.declaration.update.strategy != "blue-green":
        finish(role, update.target)
        return
    source = role.state.version
    activate(role, update.target, auto=update.auto)
    update.switched_ts = role.state.version_ts = role.now
    role.say(f"switched {source} -> {role.state.version}")
    _keep_old(role, update)


def _keep_old(role: RoleRound, update: Update) -> None:
    assert update.switched_ts is not None
    ends_at = update.switched_ts + int(role.declaration.update.keep_old * 1000)
    _await(role, update, Wait(WaitKind.OLD_INSTANCES, until=ends_at))
    if role.now >= ends_at:
        finish(role, update.target)


def _check_timeout(role: RoleRound, update: Update, what: str) -> None:
    """Fail an update that makes no progress within `up-timeout`. A rollback has no time limit."""
    if update.phase is Phase.REVERTING:
        return
    ends_at = update.goal_ts + int(role.declaration.update.up_timeout * 1000)
    role.wake(ends_at)
    if role.now >= ends_at and not _still_waits_for_images(update, role.now):
        trouble = role.trouble(update.target)
        why = f"no progress within {role.declaration.update.up_timeout:g} s; waited for {what}"
        fail_update(role, f"{why}; {trouble}" if trouble else why)


def _still_waits_for_images(update: Update, now: int) -> bool:
    return update.image_ts is not None and now - update.image_ts < IMAGES_WITHIN_MS
