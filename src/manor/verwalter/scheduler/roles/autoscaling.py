"""Autoscaling: the instance count for a measured load, with tolerance, scale-down delay and rate limits."""

from __future__ import annotations

import math
from typing import Final

import msgspec

from manor.model.declaration import Autoscale, Speed
from manor.model.role_state import Scaling

STEP_MS_MAX: Final = 60_000  # a clock that jumps further counts as this


def scale(rules: Autoscale, state: Scaling, load: float | None, now: int, *, complete: bool = True) -> Scaling:
    """Compute the next instance count. Return the same object if nothing changes.

    Args:
        load: of all instances together; None where it is not known: then nothing changes.
        complete: false if some nodes did not answer: then the count may only rise.
    """
    if load is None:
        return state
    cur = state.count
    ratio = load / rules.target
    want = cur if cur and abs(ratio / cur - 1) <= rules.tolerance else math.ceil(ratio - 1e-9)
    want = min(max(want, rules.min), rules.max)
    if want >= cur:
        calm = state if state.low_since is None else msgspec.structs.replace(state, low_since=None, low_max=0)
        return calm if want == cur else _step(calm, want, rules.grow, now)
    if not complete:
        return state
    if state.low_since is None:
        state = msgspec.structs.replace(state, low_since=now, low_max=want)
    elif want > state.low_max:
        state = msgspec.structs.replace(state, low_max=want)
    assert state.low_since is not None
    if now - state.low_since < rules.decline_delay * 1000:
        return state
    stepped = _step(state, state.low_max, rules.decline, now)
    reached = stepped.count == state.low_max
    return msgspec.structs.replace(stepped, low_since=None, low_max=0) if reached else stepped


def _step(state: Scaling, goal: int, speed: Speed | None, now: int) -> Scaling:
    """Move towards the goal as far as the token bucket allows. A percentage refers to the current count."""
    distance = abs(goal - state.count)
    if speed is not None:
        amount = max(1, speed.amount.of(state.count)) if speed.amount.percent else speed.amount.number
        passed_ms = min(now - state.changed_ts, STEP_MS_MAX) if state.changed_ts else None
        tokens = amount if passed_ms is None else min(amount, state.left + amount / speed.per_s * passed_ms / 1000)
        distance = min(distance, math.floor(tokens + 1e-9))
        if not distance:
            return state
        state = msgspec.structs.replace(state, changed_ts=now, left=round(tokens - distance, 6))
    return msgspec.structs.replace(state, count=state.count + (distance if goal > state.count else -distance))


def next_step_at(rules: Autoscale, state: Scaling) -> int | None:
    """Return the earliest time of a scale-down, if nothing changes until then."""
    return None if state.low_since is None else state.low_since + int(rules.decline_delay * 1000)
