"""Advance an update by one round: judge its new instances, take the steps that are due, and end it.

`up-timeout` counts from the last progress, during the waits that `model/rules/waits.py` names. A rollback has no time
limit, because there is nothing else to return to, but after that time it does without the instances that have no room.
"""

from __future__ import annotations

from collections.abc import Iterator

from manor.model.responses import Phase
from manor.model.role_state import AdvancingUpdate, ForwardUpdate, MigrationUpdate, RevertingUpdate, Update
from manor.model.rules.role import RoleRound
from manor.model.rules.shortages import accept_shortages, follow_shortages
from manor.model.rules.waits import Clock, Wait, WaitKind
from manor.model.updates.deadlines import deadline, up_timeout_ms
from manor.model.updates.detectors import find_faults, find_stall, find_starts, note_evidence
from manor.model.updates.faults import Fault, FaultKind
from manor.model.updates.health_query import find_health_wait
from manor.model.updates.states import UpdateState, clear_fault, kept_because, state_of
from manor.verwalter.scheduler.roles import jobs
from manor.verwalter.scheduler.roles.auto_update import will_join
from manor.verwalter.scheduler.roles.data_checks import is_taking_baseline
from manor.verwalter.scheduler.roles.failed_starts import judge_update
from manor.verwalter.scheduler.roles.login_changes import find_login_faults, follow_logins
from manor.verwalter.scheduler.roles.slots import activate, finish
from manor.verwalter.scheduler.roles.update_steps import IMAGES_WITHIN_MS, go_back, go_forward, run_migrations
from manor.verwalter.scheduler.roles.volumes import has_locked_volume


def advance(role: RoleRound) -> None:
    """Let the update go on as far as it may in this round."""
    update = role.state.update
    assert update is not None
    note_evidence(role, update)
    follow_shortages(role, update)
    if update.is_paused:
        _stay_paused(role, update)
    elif isinstance(update, AdvancingUpdate):
        _go_forward(role, update)
    # If it has just failed, reverting starts in the same round.
    update = role.state.update
    if isinstance(update, RevertingUpdate) and not update.is_paused:
        # A fault remains from a pause that was too long, or from a schedule stored by 1.0.0 or earlier.
        clear_fault(update)
        follow_logins(role)
        if role.now >= deadline(role, update.goal_ts, up_timeout_ms(role)):
            accept_shortages(role, update)
        wait = go_back(role, update)
        _show(role, wait)
        if wait is None:
            finish(role, update.source)


def _stay_paused(role: RoleRound, update: Update) -> None:
    assert update.paused_ts is not None
    role.wait = Wait(WaitKind.PAUSE_AFTER_FAILURE, reason=update.reason) if update.reason else Wait(WaitKind.PAUSE)
    limit = role.declaration.update.pause_limit
    if limit is None:
        return
    ends_at = update.paused_ts + int(limit * 1000)
    role.wake(ends_at)
    if role.now >= ends_at:
        judge_update(role, update, [Fault(FaultKind.LONG_PAUSE, "", "it was paused for too long")])


def _go_forward(role: RoleRound, update: AdvancingUpdate) -> None:
    """Take the steps that are due, unless a new instance has failed, and act on the faults."""
    if has_locked_volume(role):
        _suspend_timeout(role, update)
    if is_taking_baseline(role):
        _show(role, Wait(WaitKind.FINGERPRINT))
        return
    faults = [*_find_failed_job(role, update), *find_login_faults(role)]
    # While only the migrations are repeated, no health check applies: the release may fail until then.
    if update.phase is not Phase.MIGRATING:
        faults += find_faults(role, update)
    wait = None if any(fault.is_final for fault in faults) else _take_steps(role, update)
    if role.state.update is None:
        return
    if wait is not None and wait.clock is Clock.RUNS and not _may_lack_images(role, update):
        faults[:0] = find_stall(role, update, wait)
    judge_update(role, update, faults)
    if role.state.update is update:
        _wait(role, update, wait)


def _take_steps(role: RoleRound, update: AdvancingUpdate) -> Wait | None:
    if isinstance(update, MigrationUpdate):
        wait = run_migrations(role, update)
        if wait is None:
            finish(role, update.source)
        return wait
    wait = find_health_wait(role)
    if wait is None and update.phase is Phase.SWITCHED:
        _keep_old(role, update)
    elif wait is None:
        wait = go_forward(role, update)
        role.complete = wait is None
    return wait


def _find_failed_job(role: RoleRound, update: AdvancingUpdate) -> Iterator[Fault]:
    ended = None if update.run is None else jobs.outcome(role, update.run)
    if ended is not None and not ended.ok:
        yield Fault(FaultKind.FAILED_JOB, role.declaration.steps[update.step].run or "", f"failed: {ended.text}")


def _may_lack_images(role: RoleRound, update: AdvancingUpdate) -> bool:
    """Return whether the time for the delivery of images is still running. It has its own limit."""
    if update.image_ts is None:
        return False
    role.wake(update.image_ts + IMAGES_WITHIN_MS)
    return role.now < update.image_ts + IMAGES_WITHIN_MS


def _wait(role: RoleRound, update: Update, wait: Wait | None) -> None:
    """Show what an update waits for once it has been judged, and suspend its deadline if that is not its fault."""
    state = state_of(update)
    if state is UpdateState.PAUSED:
        return
    # A start that is kept has a deadline of its own, which a new leader cannot see until the node has reported.
    reason = kept_because(update)
    is_start_kept = reason is not None and any(find_starts(role, update))
    if is_start_kept or (wait is not None and wait.clock is Clock.SUSPENDED):
        _suspend_timeout(role, update)
    if update.fault is not None and reason is not None and not update.rollback:
        _show(role, Wait(WaitKind.DATA, update.fault.subject, reason=reason))
    _show(role, wait)
    if state is UpdateState.DECIDING:
        _show(role, Wait(WaitKind.FINGERPRINT))


def _show(role: RoleRound, wait: Wait | None) -> None:
    """Report a wait, unless another has been reported, and request a round for its end."""
    if wait is None:
        return
    role.wait = role.wait or wait
    if wait.until is not None:
        role.wake(wait.until)


def _suspend_timeout(role: RoleRound, update: Update) -> None:
    """Keep at least half of `up-timeout` for what follows a wait that says nothing against the release."""
    half_ms = up_timeout_ms(role) // 2
    if role.now - update.goal_ts >= half_ms:
        update.goal_ts = role.now
    role.wake(update.goal_ts + half_ms + 1)


def complete(role: RoleRound) -> None:
    """End an update whose new instances are all ready, once those of the role's partners are too."""
    update = role.state.update
    if not isinstance(update, ForwardUpdate) or not role.complete:
        return
    for other in role.partners if role.incoming_version is not None else ():
        if will_join(other, role) or (other.incoming_version not in (None, other.state.version) and not other.complete):
            _show(role, Wait(WaitKind.PARTNER_UPDATE, other.name))
            return
    if role.declaration.update.strategy != "blue-green":
        finish(role, update.target)
        return
    source = role.state.version
    activate(role, update.target, auto=update.auto)
    update.switched_ts = role.state.version_ts = role.now
    role.say(f"switched {source} -> {role.state.version}")
    _keep_old(role, update)


def _keep_old(role: RoleRound, update: ForwardUpdate) -> None:
    assert update.switched_ts is not None
    ends_at = update.switched_ts + int(role.declaration.update.keep_old * 1000)
    _show(role, Wait(WaitKind.OLD_INSTANCES, until=ends_at))
    if role.now >= ends_at:
        finish(role, update.target)
