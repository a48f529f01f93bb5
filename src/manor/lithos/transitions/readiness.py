"""Run readiness and health checks, and act on their results."""

from __future__ import annotations

from typing import Final

from manor.lithos import events as e
from manor.lithos.events import Actions
from manor.lithos.policies import first_probe_in_s, is_probe_program_due, probe_interval_s
from manor.lithos.slots import Phase, ProbeState, Slot, Step, changed
from manor.lithos.transitions import stopping
from manor.lithos.validation.results import ResolvedProbe

_LISTENING_INTERVAL_S: Final = 1.0


def became_ready(slot: Slot, now: float) -> Actions:
    assert slot.record is not None
    if slot.record.awaits_store:
        slot.has_passed_probe = True
        return [e.WriteRecord(slot.record)]
    slot.step(Step.BECAME_READY, now)
    slot.ever_ready = True
    if not slot.restarts:  # otherwise keep the reason for the last restart
        slot.error = None
    slot.record = changed(slot.record, ready_at=now)
    return [e.WriteRecord(slot.record)]


def ports_opened(slot: Slot, now: float) -> None:
    """Check a starting instance now, and often from now on: connections may be waiting for it."""
    settled = slot.active_probe
    if slot.phase is not Phase.STARTING or slot.has_opened_ports or settled is None:
        return
    slot.has_opened_ports = True
    slot.probe = slot.probe or ProbeState(now)
    slot.probe.next_at = min(slot.probe.next_at, now)


def probe_due(slot: Slot, drains: stopping.Drains, now: float) -> Actions:
    settled, record = slot.active_probe, slot.record
    if settled is None or record is None or slot.instance is None:
        return []
    starting, deadline_at = slot.phase is Phase.STARTING, record.process_started_at + settled.probe.deadline
    if starting and now >= deadline_at and slot.unheard and settled.probe.notify is not None:
        return became_ready(slot, now)  # READY=1 is sent once, and may have been missed
    if starting and now >= deadline_at and settled.probe.on_deadline != "wait":
        last = slot.probe.last_failure if slot.probe and slot.probe.last_failure else settled.probe.describe()
        if settled.probe.on_deadline == "restart":
            return _stop_unhealthy(slot, drains, f"not ready within {settled.probe.deadline:g} s: {last}", now)
        text = f'"{slot.name}" counts as ready after {settled.probe.deadline:g} s, despite {last}'
        return [e.WriteOutput(record, text), *became_ready(slot, now)]
    if slot.probe is None:
        slot.probe = ProbeState(now + first_probe_in_s(settled, now - record.process_started_at, starting=starting))
    if now < slot.probe.next_at or slot.probe.in_flight:
        return []
    if settled.probe.notify is not None:
        slot.probe.next_at = deadline_at if starting and now < deadline_at else now + settled.interval_s
        failure = f"no WATCHDOG=1 within {settled.interval_s:g} s"
        return [] if starting else _probe_failed(slot, drains, failure, now)
    slot.probe.in_flight, slot.probe.next_at = True, now
    return [e.RunProbe(slot.instance, record, settled, is_health=not starting)]


def probe_done(slot: Slot, drains: stopping.Drains, event: e.ProbeDone, now: float) -> Actions:
    settled = slot.active_probe
    if settled is None or slot.probe is None or not slot.probe.in_flight:
        return []
    slot.probe.in_flight = False
    assert slot.record is not None
    uptime_s = now - slot.record.process_started_at
    interval_s = probe_interval_s(settled, uptime_s, starting=slot.phase is Phase.STARTING)
    began_at = slot.probe.next_at
    if slot.has_opened_ports:
        interval_s = min(interval_s, _LISTENING_INTERVAL_S)
    counts_from = now if settled.probe.timing == "docker" and not event.waited else began_at
    slot.probe.next_at = max(now, counts_from + interval_s)
    if event.waited:
        return []
    slot.probe.cannot_run = event.cannot_run and is_probe_program_due(settled, uptime_s)
    if event.failure is not None:
        if slot.phase is Phase.STARTING:
            _count_as_docker(slot, settled, began_at, now)
        return _probe_failed(slot, drains, event.failure, now)
    slot.probe.failures = slot.probe.counted_failures = 0
    return became_ready(slot, now) if slot.phase is Phase.STARTING else []


def _count_as_docker(slot: Slot, settled: ResolvedProbe, began_at: float, now: float) -> None:
    """Count a failed readiness check, unless it fell into the start period, or ran sooner than Docker would run one."""
    assert slot.probe is not None and slot.record is not None
    if slot.probe.counted_at is None:
        due_at = slot.record.process_started_at + (settled.probe.slow_start_s or settled.interval_s)
    else:
        due_at = slot.probe.counted_at + settled.interval_s
    if settled.probe.timing == "docker" and began_at >= due_at:
        slot.probe.counted_failures += 1
        slot.probe.counted_at = now


def _probe_failed(slot: Slot, drains: stopping.Drains, failure: str, now: float) -> Actions:
    settled = slot.active_probe
    assert settled is not None and slot.probe is not None
    slot.probe.failures += 1
    slot.probe.last_failure = failure
    if slot.phase is Phase.STARTING:
        slot.error = failure  # shown while it lasts; only the deadline ends it
        return []
    if slot.probe.failures < settled.probe.failures:
        return []
    return [e.Count(slot.name.entry, "unhealthy"), *_stop_unhealthy(slot, drains, f"unhealthy: {failure}", now)]


def notified(slot: Slot, notice: str, now: float) -> Actions:
    settled = slot.active_probe
    if settled is None or settled.probe.notify is None:
        return []
    if slot.phase is Phase.STARTING:
        return became_ready(slot, now) if notice == "READY=1" else []
    if notice == "WATCHDOG=1":
        slot.probe = ProbeState(now + settled.interval_s)
    return []


def _stop_unhealthy(slot: Slot, drains: stopping.Drains, reason: str, now: float) -> Actions:
    assert slot.record is not None
    slot.error = reason
    slot.record = changed(slot.record, stop_reason=reason)
    return [e.Log("error", f'Stopping "{slot.name}": {reason}'), *stopping.begin(slot, drains, now)]
