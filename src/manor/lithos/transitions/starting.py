"""Adopt a container, or take the result of its launch."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from manor.host.lithos_files.output import log_of
from manor.host.lithos_files.state import PendingHooks, Record
from manor.lithos import events as e
from manor.lithos.events import Actions
from manor.lithos.slots import Phase, Slot, Step, changed
from manor.lithos.transitions import readiness
from manor.lithos.validation.results import Instance

REFUSED_AGAIN_S: Final = 1.0  # a refused start takes no time and would otherwise spin
_PACED_AFTER_RESTARTS: Final = 5
_PAUSE_PER_LAUNCH_SECOND_S: Final = 5.0
_PAUSE_MAX_S: Final = 15.0


def adopt(slot: Slot, record: Record, now: float, *, heard: bool) -> Actions:
    """Adopt a container. The next tick decides whether it stays."""
    slot.record, slot.not_before, slot.started_before = record, record.restart_min, True
    slot.final_exit = None  # if the last master stored this container's exit, `Ended` follows
    slot.upgrading = slot.instance is not None and slot.instance.config != record.config
    slot.ever_ready = record.ready_at is not None and not slot.upgrading
    slot.unheard = record.unheard or not heard
    slot.since = record.started_at if record.ready_at is None else record.ready_at
    if record.state == "starting" and record.init_pid is None:
        slot.phase = Phase.LAUNCHING
        return []
    if record.state == "stopping":
        slot.phase = Phase.DRAINING if record.term_sent_at is None else Phase.STOPPING
        slot.since = record.term_at or slot.since
    elif record.ready_at is None:
        slot.phase = Phase.STARTING
    else:
        slot.phase = Phase.READY
    actions: Actions = [e.Log("info", f'Adopted "{slot.name}" (pid {record.main_pid or record.init_pid})')]
    if slot.instance is not None and slot.instance.sandbox_settings and not record.sandbox_settings:
        # An older release started it. Assume the current sandbox, so that later changes are noticed.
        slot.record = changed(record, sandbox_settings=dict(slot.instance.sandbox_settings))
        actions.append(e.WriteRecord(slot.record))
    if slot.instance is not None and not slot.upgrading and record.is_unprobed != (slot.instance.readiness is None):
        slot.record = changed(slot.record, is_unprobed=not record.is_unprobed)  # an older release does not note it
        actions.append(e.WriteRecord(slot.record))
    if slot.instance is not None and slot.pending is not None:
        actions.append(e.Log("warn", f'"{slot.name}": {slot.pending}'))
    if slot.is_ready_unprobed:
        actions += readiness.became_ready(slot, now)
    if slot.phase is Phase.STARTING and not heard:
        slot.record = changed(slot.record, unheard=True)  # a reload may follow
        actions.append(e.WriteRecord(slot.record))
    return actions


def new_record(instance: Instance, now: float, *, boot_id: str, cgroup: str, output: Path, is_set_up: bool) -> Record:
    config = instance.container
    post_start = () if is_set_up else config.post_start
    is_layer_kept = bool(config.writable_root_on_disk and instance.entry.keep_layers)
    return Record(
        name=str(instance.name),
        owner="master",
        config=instance.config,
        id=instance.name.container_id(now),
        state="starting",
        boot_id=boot_id,
        started_at=now,
        process_started_at=now,
        restart_min=now + config.restart_timeout,
        is_unprobed=instance.readiness is None,
        restart_process_only=config.restart_process_only,
        kill_timeout=config.kill_timeout,
        pre_stop_delay=config.pre_stop_delay,
        hooks=replace(PendingHooks.of(config), post_start=post_start, is_layer_kept=is_layer_kept),
        stop_signal=config.stop_signal,
        kill_if_unhandled=config.kill_if_unhandled,
        normal_exit_codes=config.normal_exit_codes,
        image=str(instance.image),
        sandbox_settings=dict(instance.sandbox_settings),
        cgroup=f"{cgroup}/{instance.name.cgroup}",
        output=log_of(instance.name, instance.limits.output_to, output),
        ports={str(port.address): port.fd for port in instance.ports if port.shared},
    )


def launched(slot: Slot, record: Record, now: float) -> Actions:
    slot.step(Step.RUNS, now)
    slot.record = changed(record, state="running")
    slot.failed_starts = 0
    if slot.awaited_database is not None:
        slot.awaited_database = slot.error = None
    _count_start(slot)
    if slot.restarts >= _PACED_AFTER_RESTARTS:  # on a slow machine, a crash loop would starve its own rollback
        pause_s = min((now - record.started_at) * _PAUSE_PER_LAUNCH_SECOND_S, _PAUSE_MAX_S)
        slot.not_before = max(slot.not_before, now + pause_s)
    pid = record.main_pid or record.init_pid
    actions: Actions = [e.Log("warn", f'Started "{slot.name}" (pid {pid})'), e.Count(slot.name.entry, "starts")]
    if slot.is_ready_unprobed:
        actions += readiness.became_ready(slot, now)
    else:
        actions.append(e.WriteRecord(slot.record))
    return actions


def not_launched(slot: Slot, event: e.NotLaunched, now: float, remove: Callable[[Record], e.Remove]) -> Actions:
    entry, record = slot.name.entry, slot.record
    assert record is not None
    slot.step(Step.ENDED, now)
    slot.record, slot.error = None, event.reason
    slot.awaited_database = None
    slot.failed_starts = 0 if event.is_delayed else slot.failed_starts + 1
    text = f'Cannot start "{slot.name}": {event.reason}'
    actions: Actions = [e.Log("error", text), e.WriteOutput(record, text)]
    if event.refused:
        slot.not_before = max(slot.not_before, now + REFUSED_AGAIN_S)
    else:
        actions += [e.Count(entry, "starts"), e.Count(entry, "deaths")]
        _count_start(slot)
    slot.upgrading = False
    return [*actions, e.Count(entry, "failures"), remove(record)]


def deferred(slot: Slot, event: e.LaunchDeferred, now: float, remove: Callable[[Record], e.Remove]) -> Actions:
    """Wait for the holder of a database, or for its turn. That counts as no failure, and is logged once."""
    record = slot.record
    assert record is not None
    text = f'"{slot.name}" {event.reason}'
    actions: Actions = []
    if slot.error != event.reason:
        actions = [e.Log("warn", text), e.WriteOutput(record, text)] if event.volume else [e.Log("info", text)]
    slot.step(Step.ENDED, now)
    slot.record = None
    slot.error = event.reason
    slot.awaited_database = event.volume
    slot.failed_starts = 0
    slot.not_before = now + REFUSED_AGAIN_S
    return [*actions, remove(record)]


def database_found(slot: Slot, volume: str) -> Actions:
    assert slot.record is not None
    slot.record = changed(slot.record, database=volume)
    return [e.Log("info", f'"{slot.name}" runs a database server on the volume `{volume}`'), e.WriteRecord(slot.record)]


def launch_interrupted(slot: Slot, now: float, remove: Callable[[Record], e.Remove]) -> Actions:
    record = slot.record
    assert record is not None
    slot.step(Step.ENDED, now)
    slot.record, slot.not_before = None, now
    slot.upgrading, slot.started_before = False, bool(slot.restarts)
    return [e.Log("warn", f'The start of "{slot.name}" was interrupted; starting it again'), remove(record)]


def _count_start(slot: Slot) -> None:
    if slot.upgrading:
        slot.crashed_after_ms = 0
    slot.restarts += slot.started_before and not slot.upgrading
    slot.started_before, slot.upgrading = True, False
