"""Stop a container: drain it, send its stop signal, and kill it."""

from __future__ import annotations

import signal
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Protocol

from manor.host.lithos_files.state import Drain, Record
from manor.lithos import events as e
from manor.lithos import hooks
from manor.lithos.events import Actions
from manor.lithos.policies import REQUESTS_WITHIN_S, TRANSFERS_WITHIN_S
from manor.lithos.slots import Slot, Step, changed

WANTED_AGAIN_WITHIN_S: Final = 30.0  # after a failed operation, the processes file changes later than `must_save`


class Servers(Protocol):
    """Observes the servers in a container that keep their data in memory; see `instance/database_stop.py`."""

    def volumes(self, record: Record) -> tuple[str, ...]: ...
    def unsaved(self, record: Record) -> tuple[str, ...]: ...
    def is_saving(self, record: Record) -> bool: ...
    def must_save(self, record: Record) -> bool: ...


@dataclass(frozen=True, slots=True)
class Drains:
    """What the node's network and a container's servers need before it gets its stop signal."""

    delay: Callable[[Record], float]
    plan: Callable[[Record, float], Drain | None]
    servers: Servers | None = None


def begin(slot: Slot, drains: Drains, now: float) -> Actions:
    assert slot.record is not None
    slot.step(Step.DRAIN, now)
    slot.stop_asked_at = None
    drain = drains.plan(slot.record, now)
    delay_s = _short_drain_s(slot.record, drain, drains)
    if drain is not None and slot.instance is None:  # no successor of the same name waits for its exit
        delay_s = max(delay_s, TRANSFERS_WITHIN_S)
    slot.record = changed(slot.record, state="stopping", term_at=now + delay_s, drain=drain)
    if delay_s <= 0:
        return send_stop_signal(slot, now, drains.servers)
    return [e.WriteRecord(slot.record)]


def signal_due_at(slot: Slot, drains: Drains, *, is_shutdown: bool) -> float:
    """Return when a drain ends at the latest. A shutdown cuts it short, and so does a new use of its name."""
    record = slot.record
    assert record is not None
    term_at = record.term_at or 0.0
    if record.drain is None or record.closed_at is not None or not (is_shutdown or slot.instance):
        return term_at
    within_s = max(_short_drain_s(record, record.drain, drains), 0.0 if is_shutdown else REQUESTS_WITHIN_S)
    return min(term_at, record.drain.since + within_s)


def _short_drain_s(record: Record, drain: Drain | None, drains: Drains) -> float:
    has_requests = drain is not None and bool(drain.request_ports)
    return max(record.pre_stop_delay, drains.delay(record), record.kill_timeout if has_requests else 0.0)


def send_stop_signal(slot: Slot, now: float, servers: Servers | None = None) -> Actions:
    """Begin the grace period. The main process of a container with such servers gets its signal after their exit."""
    if postponed := hooks.begin_pre_stop(slot, now):
        return postponed
    record = slot.record
    assert record is not None
    slot.step(Step.TERM, now)
    kill_at = now + record.kill_timeout
    saving = () if servers is None else servers.volumes(record)
    slot.record = changed(record, term_sent_at=now, kill_at=kill_at, saving=saving)
    if servers is not None and saving and servers.must_save(slot.record):
        slot.record = changed(slot.record, spared_until=kill_at + WANTED_AGAIN_WITHIN_S)
    # The record first: a master that dies in between must not send the signal twice.
    return [e.WriteRecord(slot.record), e.StopServers(slot.record) if saving else stop_signal(record)]


def stop_signal(record: Record) -> e.SendSignal:
    return e.SendSignal(record.id, signal.Signals[f"SIG{record.stop_signal}"], or_kill=record.kill_if_unhandled)


def kill(slot: Slot, now: float) -> Actions:
    record = slot.record
    assert record is not None
    slot.step(Step.KILL, now)
    slot.error = f"did not stop in {record.kill_timeout:g} s"
    still = f"still alive {record.kill_timeout:g}s after SIG{record.stop_signal}, killing it"
    return [
        e.Log("error", f'Container "{slot.name}" did not stop in {record.kill_timeout:g} s'),
        e.WriteOutput(record, f'Process "{slot.name}" {still}, uptime {int(now - record.process_started_at)}s'),
        e.SendSignal(record.id, signal.SIGKILL),
    ]
