"""Roll back a successor on a volume that does not become ready, if the old release can still read the data.

A paused service is given up while the waiting requests can still be served. If the rollback is not known to be safe,
the update records why, and `rollout.py` goes on waiting.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from manor.model.release import MAX_WAIT_S
from manor.model.responses import Phase
from manor.model.role_state import Update
from manor.model.rules.pacing import stops_first, writable_volumes
from manor.model.rules.role import RoleRound
from manor.model.rules.rollback_safety import Safety
from manor.model.rules.starts import (
    final_failure,
    initializing_daemon,
    overdue_daemon,
    reported_instances,
    slowest_start_ms,
)
from manor.verwalter.scheduler.roles.data_checks import FRESH_MS, assess_last, assess_now

# Besides the old release's start: the two stops, of which one may last its whole grace period, and the observation.
_ROLLBACK_TAKES_MS: Final = 14_000

# A predecessor that passed its first health check is taken to have started within this time.
_ASSUMED_START_MS: Final = 8_000

# The user is told this long before the first request fails.
_NOTICE_MS: Final = 8_000

# Even a busy node has observed the data by then.
_OBSERVATION_TAKES_MS: Final = 6_000

# The time between two observations grows to this share of the update's age.
_RETRY_SHARE: Final = 0.1


class _Overdue(NamedTuple):
    daemon: str
    fault: str

    # Why it is not given up yet, although requests are about to fail.
    kept_because: str = ""


def find_safe_rollback(role: RoleRound) -> str | None:
    """Return why the update is rolled back now. Otherwise, set its `kept_because` if a successor is overdue."""
    update = role.state.update
    assert update is not None
    is_judged = role.incoming_version is not None and not update.rollback
    overdue = min(_overdue(role, update), key=lambda late: late.kept_because, default=None) if is_judged else None
    if overdue is None:
        forget_unready(update)
        return None
    update.unready = overdue.daemon
    if overdue.kept_because or role.declaration.update.on_failure == "pause":
        update.kept_because = overdue.kept_because or "its updates are set to pause on failure"
        return None
    left = role.state.left_data.get(role.state.version)
    is_final = left is None or bool(left.doubt) or assess_last(role, role.state.version).safety is Safety.MIGRATED
    if not is_final and update.kept_because is not None and _rests(role, update):
        return None
    assessment = (assess_last if is_final else assess_now)(role, role.state.version)
    if assessment is None:
        _await_observation(role, update)
        return None
    if assessment.safety is Safety.SAFE:
        return f"{overdue.fault}; the rollback is safe, because {assessment.reason}"
    update.kept_because = assessment.reason
    update.awaits_data = assessment.safety is Safety.BUSY
    role.wake(role.now + FRESH_MS)
    return None


def forget_unready(update: Update) -> None:
    """Clear what `find_safe_rollback` has recorded about a late successor."""
    update.unready = update.kept_because = None
    update.awaits_data = False


def awaits_fix(role: RoleRound) -> bool:
    """Return whether an update is stuck, and is kept for its data's sake. Then a later release may replace it.

    A database may be upgrading its files for hours, and so may whatever is visibly at work.
    """
    state = role.state
    update = state.update
    if update is None or update.phase is Phase.REVERTING:
        return False
    if update.kept_because is None or update.unready in state.databases:
        return False
    if update.awaits_data or (state.data_check is not None and state.data_check.latest.work):
        return False
    is_late = any(not late.kept_because for late in _overdue(role, update))
    is_migrated = assess_last(role, state.version).safety is Safety.MIGRATED
    return (is_late and is_migrated) or overdue_daemon(role) is not None


def _await_observation(role: RoleRound, update: Update) -> None:
    if update.kept_because is not None or role.state.data_check is None:
        return
    update.awaits_data = True
    late_at = role.state.data_check.requested_ts + _OBSERVATION_TAKES_MS
    role.wake(late_at)
    if role.now >= late_at:
        update.kept_because = "the nodes have yet to observe the data"


def _rests(role: RoleRound, update: Update) -> bool:
    """Return whether it is too early to observe again. A new response is always looked at."""
    observed_ts = 0 if role.state.data_check is None else role.state.data_check.observed_ts
    retry_at = observed_ts + max(FRESH_MS, int((observed_ts - update.started_ts) * _RETRY_SHARE))
    role.wake(retry_at)
    return observed_ts < role.now < retry_at


def _overdue(role: RoleRound, update: Update) -> Iterator[_Overdue]:
    initializing = initializing_daemon(role)
    if initializing is not None and (failure := final_failure(role, update.target)):
        yield _Overdue(initializing, failure)
    for daemon in role.changed_daemons(update.target):
        if not writable_volumes(role, daemon):
            continue
        limit_ms = _start_limit_ms(role, update, daemon)
        is_awaited = daemon in update.predecessors and stops_first(role, daemon)
        notice_ms = min(limit_ms, _max_wait_ms(role, update) - _NOTICE_MS) if is_awaited else limit_ms
        for host, instance in reported_instances(role, daemon, update.target):
            if instance.state != "starting":
                continue
            role.wake(instance.since + notice_ms)
            role.wake(instance.since + limit_ms)
            if role.now >= instance.since + limit_ms:
                error = f": {instance.error}" if instance.error else ""
                remedy = "if it only needs longer, give its health check a `start_period`"
                yield _Overdue(daemon, f"{daemon} on {host} was not ready within {limit_ms // 1000} s{error}; {remedy}")
            elif role.now >= instance.since + notice_ms:
                yield _Overdue(daemon, "", f"it gets {limit_ms // 1000} s to start")


def _start_limit_ms(role: RoleRound, update: Update, daemon: str) -> int:
    """Return how long a successor may take. Only one for which requests wait gets less than `up-timeout`."""
    up_timeout_ms = int(role.declaration.update.up_timeout * 1000)
    predecessor = update.predecessors.get(daemon)
    if predecessor is None or not stops_first(role, daemon):
        return up_timeout_ms
    start_ms = min(predecessor.start_ms, _ASSUMED_START_MS) if predecessor.passed_first_check else predecessor.start_ms
    in_time_ms = _max_wait_ms(role, update) - _ROLLBACK_TAKES_MS - start_ms
    return min(up_timeout_ms, max(in_time_ms, slowest_start_ms(start_ms, has_volume=True)))


def _max_wait_ms(role: RoleRound, update: Update) -> int:
    """Return how long requests wait. A shorter setting than the default does not shorten a start."""
    release = role.versions.usable.get(role.state.slots[update.target].version)
    return 1000 * max(MAX_WAIT_S, 0 if release is None else release.max_wait_s)
