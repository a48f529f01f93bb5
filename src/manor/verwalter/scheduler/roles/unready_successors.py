"""Roll back a successor on a volume that does not become ready, if the old release can still read the data.

The successor of a paused service gets all of `max-wait`. The pause is extended while its rollback is being decided, and
begins again for the old release, so the waiting requests are still served. If the rollback is not known to be safe, the
update records why before they fail, and `rollout.py` goes on waiting.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from manor.model.network.service_map import MAX_WAIT_S_MAX
from manor.model.release import MAX_WAIT_S
from manor.model.responses import Phase
from manor.model.role_state import Update
from manor.model.rules.pacing import stops_first, writable_volumes
from manor.model.rules.role import RoleRound
from manor.model.rules.rollback_safety import Safety
from manor.model.rules.starts import (
    final_failure,
    initializing_daemon,
    instance_reports,
    overdue_daemon,
    slowest_start_ms,
)
from manor.verwalter.scheduler.roles.data_checks import FRESH_MS, assess_last, assess_now

# Enough for a busy node to launch the successor, to observe the data, and to receive the decision.
_DECISION_TAKES_S: Final = 20

# The data is first observed this long before `max-wait` ends, so that the user is told before a request fails.
_NOTICE_MS: Final = 10_000

# Even a busy node has observed the data by then.
_OBSERVATION_TAKES_MS: Final = 6_000

# The time between two observations grows to this share of the update's age.
_RETRY_SHARE: Final = 0.1

# With the default `up-timeout`, this makes the five minutes that other commands wait for a service.
_IDLE_MS: Final = 180_000


class _Overdue(NamedTuple):
    daemon: str

    # Empty while it still has time to start.
    fault: str = ""

    # Why it is not given up yet, although requests are about to fail.
    kept_because: str = ""


def find_safe_rollback(role: RoleRound) -> str | None:
    """Return why the update is rolled back now. Otherwise, set its `kept_because` if a successor is overdue."""
    update = role.state.update
    assert update is not None
    is_judged = role.incoming_version is not None and not update.rollback
    candidates = _overdue(role, update) if is_judged else ()
    overdue = min(candidates, key=lambda late: (late.kept_because, not late.fault), default=None)
    if overdue is None:
        forget_unready(update)
        return None
    update.unready = overdue.daemon
    if overdue.kept_because or role.declaration.update.on_failure == "pause":
        update.kept_because = overdue.kept_because or "its updates are set to pause on failure"
        return None
    left = role.state.left_data.get(role.state.version)
    is_final = left is None or bool(left.doubt) or assess_last(role, role.state.version).safety is Safety.MIGRATED
    # Once a rollback is ruled out, observations still show whether the successor is at work.
    is_observed = not (is_final and overdue.daemon in role.state.databases)
    if is_observed and update.kept_because is not None and _rests(role, update):
        return None
    assessment = assess_now(role, role.state.version) if is_observed else None
    if is_final:
        assessment = assess_last(role, role.state.version)
    if assessment is None:
        _await_observation(role, update)
        return None
    if assessment.safety is Safety.SAFE:
        forget_unready(update)
        return f"{overdue.fault}; the rollback is safe, because {assessment.reason}" if overdue.fault else None
    update.kept_because = assessment.reason
    update.awaits_data = assessment.safety is Safety.BUSY
    role.wake(role.now + FRESH_MS)
    return None


def pause_limit_s(role: RoleRound, daemon: str, max_wait_s: int) -> int:
    """Return how long connections wait for a daemon to start: longer, while a safe rollback may still serve them."""
    update = role.state.update
    left = role.state.left_data.get(role.state.version)
    if update is None or update.rollback or left is None or left.doubt or max_wait_s < MAX_WAIT_S:
        return max_wait_s
    is_kept = update.kept_because is not None and not update.awaits_data
    if is_kept or not _is_awaited(role, update, daemon) or not role.placed(daemon, update.target):
        return max_wait_s
    return min(max_wait_s + _DECISION_TAKES_S, MAX_WAIT_S_MAX)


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


def find_idle_successor(role: RoleRound) -> dict[str, str]:
    """Return the daemon for which a command need wait no longer, with the reason. Its update still stays in place.

    It is past its deadline, and has since shown no work on data that the nodes can observe in full.
    """
    update = role.state.update
    check = role.state.data_check
    daemon = overdue_daemon(role)
    if update is None or check is None or daemon is None or check.update != update.id or not check.baseline:
        return {}
    if check.latest.unobserved or check.latest.file_doubt or not awaits_fix(role):
        return {}
    started_ts = max(instance.since for _, instance in instance_reports(role, daemon, update.target))
    deadline_ts = started_ts + int(role.declaration.update.up_timeout * 1000)
    if check.observed_ts < max(deadline_ts, check.worked_ts) + _IDLE_MS:
        return {}
    return {daemon: f"is not ready, and has shown no work on its data for {_IDLE_MS // 60_000} minutes"}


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
        max_wait_ms = _max_wait_ms(role, update)
        is_awaited = _is_awaited(role, update, daemon)
        notice_ms = min(limit_ms, max_wait_ms - _NOTICE_MS) if is_awaited else limit_ms
        for host, instance in instance_reports(role, daemon, update.target):
            if instance.state != "starting":
                continue
            role.wake(instance.since + notice_ms)
            role.wake(instance.since + limit_ms)
            if role.now >= instance.since + limit_ms:
                error = f": {instance.error}" if instance.error else ""
                setting = "x-manor.update.max-wait" if is_awaited else "healthcheck.start_period"
                remedy = f"if it only needs longer, raise `{setting}`"
                yield _Overdue(daemon, f"{daemon} on {host} was not ready within {limit_ms // 1000} s{error}; {remedy}")
            elif role.now >= instance.since + notice_ms:
                yield _Overdue(daemon, kept_because=_describe_slow_start(update, daemon, limit_ms, max_wait_ms))


def _describe_slow_start(update: Update, daemon: str, limit_ms: int, max_wait_ms: int) -> str:
    """Return why a successor gets more time than requests wait for it, or nothing if it does not."""
    if limit_ms <= max_wait_ms:
        return ""
    return f"its last start took {update.predecessors[daemon].start_ms // 1000} s, so it gets {limit_ms // 1000} s"


def _is_awaited(role: RoleRound, update: Update, daemon: str) -> bool:
    """Return whether requests wait for the daemon's successor on its volume."""
    return daemon in update.predecessors and stops_first(role, daemon) and bool(writable_volumes(role, daemon))


def _start_limit_ms(role: RoleRound, update: Update, daemon: str) -> int:
    """Return how long a successor may take. Only one for which requests wait gets less than `up-timeout`."""
    up_timeout_ms = int(role.declaration.update.up_timeout * 1000)
    if not _is_awaited(role, update, daemon):
        return up_timeout_ms
    limit_ms = _max_wait_ms(role, update)
    predecessor = update.predecessors[daemon]
    # A service that always needs longer could otherwise never be deployed.
    if predecessor.start_ms > limit_ms and not predecessor.passed_first_check:
        limit_ms = slowest_start_ms(predecessor.start_ms, has_volume=True)
    return min(up_timeout_ms, limit_ms)


def _max_wait_ms(role: RoleRound, update: Update) -> int:
    """Return how long requests wait. A shorter setting than the default does not shorten a start."""
    max_wait_s = max(MAX_WAIT_S, role.release_in(update.target).max_wait_s)
    return 1000 * min(max_wait_s, MAX_WAIT_S_MAX - _DECISION_TAKES_S)
