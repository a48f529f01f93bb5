"""Log and count the exits of a main process."""

from __future__ import annotations

import signal
from dataclasses import replace

from manor.host.lithos_files.state import Ending, Life
from manor.lithos import events as e
from manor.lithos.events import Actions
from manor.lithos.policies import is_restarted
from manor.lithos.slots import STOPPING_PHASES, Phase, Slot, Step, changed, counts_as_failure
from manor.lithos.transitions import readiness
from manor.lithos.validation.results import start_line


def process_changed(slot: Slot, event: e.ProcessChanged, now: float) -> Actions:
    """Handle an exit or restart of the main process under `restart-process-only`."""
    life, before = event.life, slot.record
    assert before is not None
    starts = life.starts - before.starts
    if starts <= 0 and life.ends <= before.ends:
        return []
    actions = count_ends(slot, life, now)
    slot.step(Step.PROCESS_CHANGED, now)
    slot.record = changed(slot.record, ready_at=None, main_pid=event.main_pid, starts=life.starts)
    if starts > 0:
        slot.record, slot.unheard = changed(slot.record, unheard=False), False
        slot.restarts += starts
        actions.append(e.Count(slot.name.entry, "starts", starts))
    if life.starts > life.ends:
        slot.record = changed(slot.record, process_started_at=life.at)
        if slot.instance is not None:
            words = (slot.instance.container.executable, *slot.instance.arguments)
            actions.append(e.WriteOutput(slot.record, start_line(str(slot.name), words)))
        if slot.is_ready_unprobed:
            return [*actions, *readiness.became_ready(slot, now)]
    return [*actions, e.WriteRecord(slot.record)]


def count_ends(slot: Slot, life: Life, now: float) -> Actions:
    """Log and count new exits. Of several, only the last one's status is known."""
    record = slot.record
    assert record is not None
    deaths = life.ends - record.ends
    ending = life.ending or Ending(signal=signal.SIGKILL)
    if deaths <= 0:
        return []
    if slot.phase is Phase.KILLED:  # the SIGKILL was ours
        ending = replace(ending, out_of_memory=False)
    slot.exit_status = ending.code if ending.signal is None else 128 + ending.signal
    entry = slot.name.entry
    if record.term_sent_at is None:
        slot.error = str(ending)
    ran_for_s = (life.at if life.ending is not None else now) - record.process_started_at
    uptime_s = max(0, int(ran_for_s))
    slot.record = changed(record, ends=life.ends, oom_count=life.oom_count)
    actions: Actions = [
        e.Log("error", f'Container "{slot.name}" (pid: {record.main_pid or record.init_pid}) {ending}'),
        e.WriteOutput(record, f'Process "{slot.name}" {ending}, uptime {uptime_s}s'),
        e.Count(entry, "deaths", deaths),
    ]
    if ending.out_of_memory:
        slot.oom_kills += 1
        actions.append(e.Count(entry, "oom_kills"))
    may_complete = slot.instance is not None and not is_restarted(slot.instance, record, ending, 0)
    has_completed = may_complete and ending.code == 0 and slot.phase not in STOPPING_PHASES
    if not has_completed and counts_as_failure(record, ending, killed=slot.phase is Phase.KILLED):
        actions.append(e.Count(entry, "failures", deaths))
        if ending.is_crash and record.term_sent_at is None:
            actions.append(e.Count(entry, "crashes", deaths))
            slot.crashed_after_ms = max(slot.crashed_after_ms, round(1000 * ran_for_s), 1)
    return actions
