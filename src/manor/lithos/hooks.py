"""The supervisor's rules for `post-start` and `pre-stop`. No I/O.

Hooks run one at a time, and the record holds those that are left, so a new master goes on where the last one was.
As in Docker, `post-start` does not run again after a crash, unless the container's files are lost with it.
An instance is not ready until all of `post-start` have succeeded. `pre-stop` ends the drain: it postpones the stop
signal until its hooks are done, one fails, or its time is up. No hook is ever killed before its container.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from manor.lithos import events as e
from manor.lithos.slots import Phase, Slot

RETRY_S: Final = 30.0  # after a reboot, a hook may fail only because another service is not up yet


def run_next(slot: Slot, now: float) -> list[e.Action]:
    """Request the hook that is due, once."""
    request = _current(slot)
    if request is None or request.run == slot.hook_run or now < request.record.hooks.retry_at:
        return []
    slot.hook_run = request.run
    return [request]


def begin_pre_stop(slot: Slot, now: float) -> list[e.Action]:
    """Return the actions that start or give up the pre-stop hooks; none if the stop signal is to be sent now."""
    record = slot.record
    if record is None or not record.hooks.pre_stop:
        return []
    if record.hooks.is_stopping:
        slot.record = replace(record, hooks=replace(record.hooks, pre_stop=()))
        return _report(slot, f"pre-stop hook still runs after {record.hooks.pre_stop_timeout:g} s")
    hooks = replace(record.hooks, is_stopping=True, retry_at=0.0)
    slot.record = replace(record, hooks=hooks, term_at=now + hooks.pre_stop_timeout, drain=None)
    return [e.WriteRecord(slot.record)]


def finish(slot: Slot, event: e.HookDone, now: float) -> list[e.Action]:
    """Record a hook's result. One that comes twice, or too late, is ignored."""
    request = _current(slot)
    if request is None or request.run != event.run:
        return []
    record = request.record
    hooks = replace(record.hooks, runs=record.hooks.runs + 1)
    failure = event.failure and f"{'pre-stop' if hooks.is_stopping else 'post-start'} hook {event.failure}"
    if hooks.is_stopping:
        hooks = replace(hooks, pre_stop=() if failure else hooks.pre_stop[1:])
        record = record if hooks.pre_stop else replace(record, term_at=now)
    elif failure:
        hooks = replace(hooks, failure=failure, retry_at=now + RETRY_S)
    else:
        hooks = replace(hooks, post_start=hooks.post_start[1:], failure=None)
    slot.record = replace(record, hooks=hooks)
    return [e.WriteRecord(slot.record), *(_report(slot, failure) if failure else ())]


def _current(slot: Slot) -> e.RunHook | None:
    if slot.record is None:
        return None
    hooks = slot.record.hooks
    if slot.phase is Phase.STARTING and hooks.post_start:
        return e.RunHook(slot.record, f"post-start.{hooks.runs}", hooks.post_start[0])
    if slot.phase is Phase.DRAINING and hooks.is_stopping and hooks.pre_stop:
        return e.RunHook(slot.record, f"pre-stop.{hooks.runs}", hooks.pre_stop[0])
    return None


def _report(slot: Slot, text: str) -> list[e.Action]:
    assert slot.record is not None
    return [e.Log("error", f'"{slot.name}": {text}'), e.WriteOutput(slot.record, text)]
