"""The deadline of a start. It counts from the launch, or from the last work on the data that was seen."""

from __future__ import annotations

from typing import Final

from manor.model.network.service_map import MAX_WAIT_S_MAX
from manor.model.release import MAX_WAIT_S
from manor.model.role_state import Predecessor, Update
from manor.model.rules.pacing import stops_first, writable_volumes
from manor.model.rules.role import RoleRound

# Requests wait this much longer than `max-wait`, for a busy node to observe the data and to receive the decision.
DECISION_S: Final = 20

# A slow start is looked into this long before `max-wait` ends, so that the user is told in time.
NOTICE_MS: Final = 10_000

_START_MARGIN_MS: Final = 5_000


def deadline(role: RoleRound, since: int, limit_ms: int) -> int:
    """Return when something that began at `since` has had its time, and request a round for then."""
    check = role.state.data_check
    worked_ts = check.worked_ts if check is not None and role.state.update is not None else 0
    ends_at = max(since, worked_ts) + limit_ms
    role.wake(ends_at)
    return ends_at


def up_timeout_ms(role: RoleRound) -> int:
    return int(role.declaration.update.up_timeout * 1000)


def start_limit_ms(role: RoleRound, daemon: str, *, is_suspect: bool = False) -> int:
    """Return how long a daemon's new instance may take.

    Args:
        is_suspect: it listens, but on the wrong port or without passing its check. The time counts from then.
    """
    update = role.state.update
    predecessor = Predecessor() if update is None else update.predecessors.get(daemon, Predecessor())
    usual_ms = 2 * predecessor.start_ms + _START_MARGIN_MS
    if is_suspect:
        return usual_ms if predecessor.ports else MAX_WAIT_S * 1000
    if not is_awaited(role, daemon):
        return up_timeout_ms(role)
    assert update is not None
    limit_ms = max_wait_ms(role, update)
    # A service that always needs longer could otherwise never be deployed.
    is_slow = predecessor.start_ms > limit_ms and not predecessor.passed_first_check
    return min(up_timeout_ms(role), usual_ms if is_slow else limit_ms)


def max_wait_ms(role: RoleRound, update: Update) -> int:
    """Return how long requests wait. A shorter setting than the default does not shorten a start."""
    return 1000 * min(max(MAX_WAIT_S, role.release_in(update.target).max_wait_s), MAX_WAIT_S_MAX - DECISION_S)


def is_awaited(role: RoleRound, daemon: str) -> bool:
    """Return whether requests wait for the daemon's start on its volume, and a rollback could still serve them."""
    update = role.state.update
    check = role.state.data_check
    if update is None or role.incoming_version is None or check is None or not check.baseline:
        return False
    is_paused = daemon in update.predecessors and stops_first(role, daemon) and bool(writable_volumes(role, daemon))
    return is_paused and role.declaration.update.on_failure == "rollback"
