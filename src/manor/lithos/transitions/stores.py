"""Act on the verdict about a changed database's store; see `master/store_guard.py`."""

from __future__ import annotations

import signal

from manor.lithos import events as e
from manor.lithos.events import Actions
from manor.lithos.slots import STOPPING_PHASES, Phase, Slot, Step, changed
from manor.lithos.transitions import readiness


def accepted(slot: Slot, now: float) -> Actions:
    """Stop holding back the instance. It is ready at once if that was all that it waited for."""
    slot.record = changed(slot.record, awaits_store=False)
    if slot.phase is Phase.STARTING and (slot.has_passed_probe or slot.is_ready_unprobed):
        return readiness.became_ready(slot, now)
    return [e.WriteRecord(slot.record)]


def refused(slot: Slot, reason: str, now: float) -> Actions:
    """Kill the container. At its stop signal, a server would write its empty database over the old one."""
    if slot.phase not in STOPPING_PHASES:
        slot.step(Step.DRAIN, now)
    if slot.phase is Phase.DRAINING:
        slot.step(Step.TERM, now)
    if slot.phase is Phase.STOPPING:
        slot.step(Step.KILL, now)
    slot.error = reason
    slot.record = changed(slot.record, state="stopping", stop_reason=reason, term_at=now, term_sent_at=now, kill_at=now)
    text = f'Stopping "{slot.name}": {reason}'
    return [
        e.WriteRecord(slot.record),
        e.SendSignal(slot.record.id, signal.SIGKILL),
        e.Log("error", text),
        e.WriteOutput(slot.record, text),
    ]
