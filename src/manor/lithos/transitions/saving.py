"""Decide what happens to a container whose server has yet to save its data; see `instance/database_stop.py`.

At the end of the grace period it is killed like any other, and that is recorded. The exception is a volume that is
about to be copied: the container is then spared and reported, so that the operation fails and the instance is wanted
again. A server that has refused to stop goes back into service, and a slow one restarts when it has saved.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from manor.host.lithos_files.state import PendingHooks
from manor.lithos import events as e
from manor.lithos.events import Actions
from manor.lithos.slots import Phase, Slot, Step, changed
from manor.lithos.transitions import stopping

_CHECK_EVERY_S: Final = 1.0


def servers_exited(slot: Slot, drains: stopping.Drains, now: float) -> Actions:
    """Stop the rest of the container, which gets a grace period of its own."""
    record = slot.record
    assert record is not None
    slot.unsaved = ()
    if slot.phase in (Phase.READY, Phase.STARTING):  # it was back in service
        return stopping.begin(slot, drains, now)
    if slot.phase is not Phase.STOPPING or not record.saving:
        return []
    slot.record = changed(record, saving=(), spared_until=None, kill_at=now + record.kill_timeout)
    return [e.WriteRecord(slot.record), stopping.stop_signal(record)]


def grace_ended(slot: Slot, servers: stopping.Servers | None, now: float, *, is_shutdown: bool) -> Actions:
    """Kill the container, spare it for another moment, or put it back into service."""
    record = slot.record
    assert record is not None
    unsaved = servers.unsaved(record) if servers is not None and record.saving else ()
    if servers is None or not unsaved:
        return stopping.kill(slot, now)
    is_wanted = slot.instance is not None and slot.instance.config == record.config and record.stop_reason is None
    if servers.must_save(record):
        record = changed(record, spared_until=now + stopping.WANTED_AGAIN_WITHIN_S)
    if is_shutdown or not (is_wanted or now < (record.spared_until or 0.0)):
        return _kill_unsaved(slot, unsaved, now)
    if is_wanted and not servers.is_saving(record):
        return _resume(slot, now)
    actions = [] if slot.unsaved or is_wanted else _report(slot, "is not killed, because its volume is to be copied")
    slot.unsaved = unsaved
    slot.check_at = now + _CHECK_EVERY_S
    slot.record = record
    return [*actions, e.WriteRecord(record)]


def _kill_unsaved(slot: Slot, volumes: tuple[str, ...], now: float) -> Actions:
    record = slot.record
    assert record is not None
    report = _report(slot, "loses its writes since the last save")
    return [*(e.NoteKill(record, volume) for volume in volumes), *report, *stopping.kill(slot, now)]


def _resume(slot: Slot, now: float) -> Actions:
    """Undo the stop. `saving` stays, because the server may still act on its signal."""
    record = slot.record
    assert record is not None and slot.instance is not None
    slot.step(Step.RESUME, now)
    if record.ready_at is not None:
        slot.step(Step.BECAME_READY, now)
    pre_stop = PendingHooks.of(slot.instance.container).pre_stop
    slot.record = changed(
        record,
        state="running",
        hooks=replace(record.hooks, pre_stop=pre_stop, is_stopping=False, runs=record.hooks.runs + 1),
        drain=None,
        closed_at=None,
        term_at=None,
        term_sent_at=None,
        kill_at=None,
        spared_until=None,
    )
    return [*_report(slot, "goes on serving"), e.WriteRecord(slot.record)]


def _report(slot: Slot, outcome: str) -> Actions:
    assert slot.record is not None
    text = f'Redis in "{slot.name}" has not saved its data in {slot.record.kill_timeout:g} s, and {outcome}'
    return [e.Log("error", text), e.WriteOutput(slot.record, text)]
