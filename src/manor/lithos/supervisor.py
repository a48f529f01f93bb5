"""The supervisor: decides when to start, health-check, stop and restart instances. It does no I/O.

Each instance has a slot that follows the state machine in `slots.py`. An adopted container enters it through `Found`
and is then treated like any other. `reconfigure` adopts the containers of changed instances in the same way.

The caller first reports every record of this boot. It then performs the returned actions, reports results to `receive`,
and calls `tick` by `next_tick_at`. Times are CLOCK_BOOTTIME seconds. Container ids are unique, so a replacement need
not wait for its predecessor's files to be removed.
"""

from __future__ import annotations

import heapq
import signal
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Final

import msgspec

from manor.lithos import events as e
from manor.lithos import hooks
from manor.lithos.agenda import Agenda
from manor.lithos.formats.field_types import InstanceName
from manor.lithos.formats.final_exits import FinalExit
from manor.lithos.formats.output import log_of
from manor.lithos.formats.state import Drain, Ending, InstanceStatus, Life, PendingHooks, Record
from manor.lithos.policies import FIRST_PROBES_S as FIRST_PROBES_S
from manor.lithos.policies import first_probe_in_s, is_probe_program_due, is_restarted, longest_stop_s, probe_interval_s
from manor.lithos.slots import STOPPING_PHASES, Phase, ProbeState, Slot, Step, counts_as_failure
from manor.lithos.validation.results import Address, DesiredState, Instance, start_line

MISSING_AWAITED_S: Final = 60.0  # how long an entry waits for one that does not exist
HOLD_WITHIN_S: Final = 10.0  # how long a restart in place waits for starts that make no progress
REFUSED_AGAIN_S: Final = 1.0  # a refused start takes no time and would otherwise spin
DEPENDENCIES_EVERY_S: Final = 0.25  # how often an instance that waits for `depends-on` asks again
SLOW_START_S: Final = 2.0  # a slower start is not CPU-bound, so it gives up its start slot
REMOVALS_MAX: Final = 3  # unfinished removals per instance before its next start waits


Actions = list[e.Action]


class Supervisor:
    """Perform the actions in order; tick by `next_tick_at`."""

    def __init__(
        self,
        wanted: DesiredState,
        *,
        now: float,
        boot_id: str,
        starts_at_once: int,
        output: Path = Path(),
        cgroup: str = "",
        earlier: Mapping[str, InstanceStatus] | None = None,
        to_epoch_s: float = 0.0,
        drain_delay: Callable[[Record], float] = lambda _: 0.0,
        final_exits: Mapping[str, FinalExit] | None = None,
        unready_dependency: Callable[[Instance, float], str | None] = lambda _instance, _waited_s: None,
        plan_drain: Callable[[Record, float], Drain | None] = lambda _record, _now: None,
    ) -> None:
        """Create a slot for each desired instance.

        Args:
            output, cgroup: the parents of the instances' logs and cgroups.
            earlier: the statuses that the previous master published.
            to_epoch_s: the offset from this clock to Unix time.
            final_exits: the stored exits of instances that stay stopped.
            unready_dependency: names a service that an instance still waits for, after so many seconds.
            plan_drain: describes the drain of a service's instance, which `Drained` can end early.
        """
        self._wanted = wanted
        self._boot_id = boot_id
        self._drain_delay, self._plan_drain = drain_delay, plan_drain
        self._unready_dependency = unready_dependency
        self.final_exits = {name: one for name, one in (final_exits or {}).items() if self._still_holds(name, one)}
        self._starts_at_once = starts_at_once
        self._output, self._cgroup = output, cgroup
        self._to_epoch_s = to_epoch_s
        self._began_at = self._ticked_at = now
        self.stopping = False
        self._holding_until: float | None = None
        self._held_at = now
        self._slow_starts: set[str] = set()  # instances whose progress prolongs the hold
        self._warned_missing: set[tuple[str, str]] = set()
        self._removals: dict[str, str] = {}  # containers that have ended and are not removed yet: id -> name
        self._slots: dict[str, Slot] = {}
        for text in sorted({*wanted.instances, *wanted.broken}, key=InstanceName.parse):
            self._slots[text] = self._new_slot(text, (earlier or {}).get(text), now)
        self._agenda = Agenda(self._slots)
        self._removal_counts: Counter[str] = Counter()  # by name
        self._start_queue: list[tuple[float, InstanceName]] = []  # a heap: oldest first, or crash loops starve the rest
        # Derived from the slots, and kept current by `_reindex`:
        self._statuses: dict[str, InstanceStatus] = {}
        self._launching: dict[str, Slot] = {}
        self._dependents: defaultdict[str, set[str]] = defaultdict(
            set
        )  # entry -> running instances that are `after` it
        self._never_ready: dict[str, set[str]] = {}  # configured entry -> instances
        for text, slot in self._slots.items():
            self._never_ready.setdefault(slot.name.entry, set()).add(text)

    def _new_slot(self, name: str, before: InstanceStatus | None, now: float) -> Slot:
        slot = Slot(InstanceName.parse(name), now, self._wanted.instances.get(name), self._wanted.broken.get(name))
        slot.error = None if slot.broken is None else slot.broken.reason
        self._remember(slot, before)
        slot.final_exit = self.final_exits.get(name)
        slot.ever_ready = slot.final_exit is not None and slot.final_exit.error is None
        return slot

    def can_reconfigure(self, wanted: DesiredState) -> bool:
        """Whether no start in progress is affected. A reload would wait for those."""
        is_leaving = self.stopping or self._holding_until is not None
        return not is_leaving and all(slot.is_as_in(wanted) for slot in self._launching.values())

    def reconfigure(self, wanted: DesiredState, now: float) -> Actions:
        """Take a new desired state, if `can_reconfigure` allows it. The next tick stops and starts containers."""
        self._wanted, self._began_at = wanted, now
        exits = {name: one for name, one in self.final_exits.items() if self._still_holds(name, one)}
        actions: Actions = [] if exits == self.final_exits else [e.WriteFinalExits(dict(exits))]
        self.final_exits, self._start_queue, self._never_ready = exits, [], {}
        self._dependents.clear()
        for name in sorted({*self._slots, *wanted.instances, *wanted.broken}, key=InstanceName.parse):
            old = self._slots.get(name)
            if old is None or not old.is_as_in(wanted):
                before = None if old is None else old.status(now, self._to_epoch_s, self._output)
                self._slots[name] = self._new_slot(name, before, now)
                if old is not None and old.record is not None:
                    actions += self._found(self._slots[name], old.record, now, heard=True)
            slot = self._slots[name]
            if slot.instance is not None or slot.broken is not None:
                self._never_ready.setdefault(slot.name.entry, set()).add(name)
            self._agenda.touch(name)
            self._reindex(slot)
        return actions

    def _still_holds(self, name: str, final_exit: FinalExit) -> bool:
        if (instance := self._wanted.instances.get(name)) is not None:
            return final_exit.holds_for(instance.config, self._boot_id)
        return name in self._wanted.broken or self._wanted.keeps(name.partition("/")[0])

    def _remember(self, slot: Slot, before: InstanceStatus | None) -> None:
        if before is None or before.waits_for is not None:
            return
        slot.restarts, slot.oom_kills, slot.exit_status = before.restarts, before.oom_kills, before.exit_status
        if slot.instance is not None and before.oom_kills and before.image == slot.instance.entry.image:
            slot.error = before.error
        slot.started_before = before.state not in ("waiting", "broken") or bool(before.restarts or before.error)
        if before.next_start is not None and slot.instance is not None:
            latest = self._began_at + slot.instance.container.restart_timeout  # the wall clock may have jumped
            slot.not_before = min(before.next_start / 1000 - self._to_epoch_s, latest)

    # --- events and time ----------------------------------------------------------------------------------------------

    def receive(self, event: e.Event, now: float) -> Actions:
        """Handle one event. Actions that depend on time come from the next `tick`."""
        match event:
            case e.StopAll():
                return self._stop_all(now)
            case e.Hold():
                self._holding_until, self._held_at = now + HOLD_WITHIN_S, now
                return []
            case e.Removed(container_id):
                if (name := self._removals.pop(container_id, None)) is not None:
                    self._removal_counts[name] -= 1
                    self._agenda.touch(name)
                return []
            case e.Found(record) if record.state == "ended":
                return [self._removal(record)]
            case e.Found(record):
                slot: Slot | None = self._slots.setdefault(record.name, Slot(InstanceName.parse(record.name), now))
            case e.Launched(record):
                slot = self._slot_of(record.id)
            case _:
                slot = self._slot_of(event.id)
        if slot is None:
            return []
        try:
            return self._handle(slot, event, now)
        finally:
            self._agenda.touch(str(slot.name))
            self._reindex(slot)

    def _handle(self, slot: Slot, event: e.Event, now: float) -> Actions:
        match event:
            case e.Found():
                return self._found(slot, event.record, now, heard=event.heard)
            case e.Launched():
                return self._launched(slot, event.record, now)
            case e.NotLaunched():
                return self._not_launched(slot, event, now)
            case e.LaunchAdvanced():
                self._launch_advanced(slot, now)
            case e.LaunchInterrupted():
                return self._launch_interrupted(slot, now)
            case e.ProcessChanged():
                return self._process_changed(slot, event, now)
            case e.Ended():
                return self._ended(slot, event.life, now)
            case e.ProbeDone():
                return self._probe_done(slot, event, now)
            case e.HookDone():
                actions = hooks.finish(slot, event, now)
                return actions + (self._became_ready(slot, now) if slot.is_ready_unprobed else [])
            case e.Notified():
                return self._notified(slot, event.notice, now)
            case e.Drained() if slot.phase is Phase.DRAINING and (record := slot.record) and record.drain:
                slot.record = _changed(record, term_at=record.drain.since + record.pre_stop_delay, drain=None)
                return [e.WriteRecord(slot.record)]
            case e.InternalError():
                return self._record_error(slot, event.reason)
        return []

    def tick(self, now: float) -> Actions:
        """Return the actions that are due."""
        self._ticked_at = now
        actions: Actions = []
        failed = []
        while names := self._agenda.take_due(now):
            for name in names:
                if (slot := self._slots.get(name)) is None:
                    continue
                try:
                    while due := self._due(slot, now):
                        actions += due
                except Exception as error:  # an error must not affect other instances
                    actions += self._record_error(slot, f"{type(error).__name__}: {error}")
                    failed.append(name)
                self._reindex(slot)
                if self._is_gone(slot):
                    del self._slots[name]
                    self._agenda.set_deadline(name, None)
                elif slot.is_due(now):
                    heapq.heappush(self._start_queue, (slot.not_before, slot.name))
        for name in failed:
            self._agenda.touch(name)
        return [*actions, *self._starts(now)]

    def next_tick_at(self) -> float | None:
        """Return the next deadline after the last tick, or None if only an event can cause more work."""
        moments = (self._holding_until, self._agenda.next_deadline())
        return min((moment for moment in moments if moment is not None and moment > self._ticked_at), default=None)

    def _reindex(self, slot: Slot) -> None:
        """Call after changing a slot: updates what is derived from it, and wakes the instances that waited for it."""
        name, entry = str(slot.name), slot.name.entry
        self._statuses.pop(name, None)
        self._agenda.set_deadline(name, min((at for at in self._moments(slot) if at > self._ticked_at), default=None))
        if slot.phase is Phase.LAUNCHING:
            self._launching[name] = slot
        else:
            self._launching.pop(name, None)
            self._slow_starts.discard(name)
        if slot.ever_ready:
            self._cross_off(name, self._never_ready, entry)
        for awaited in slot.instance.after if slot.instance else ():
            if slot.phase is Phase.WAITING:
                self._cross_off(name, self._dependents, awaited)
            else:
                self._dependents[awaited].add(name)

    def _cross_off(self, name: str, index: Mapping[str, set[str]], entry: str) -> None:
        if name in index.get(entry, ()):
            index[entry].remove(name)
            if not index[entry]:
                self._agenda.release(entry)

    def _moments(self, slot: Slot) -> Iterator[float]:
        record = slot.record
        if slot.phase is Phase.WAITING:
            yield slot.not_before
            if slot.instance and any(awaited not in self._never_ready for awaited in slot.instance.after):
                yield self._began_at + MISSING_AWAITED_S
        elif slot.phase is Phase.LAUNCHING:
            yield slot.since + SLOW_START_S
        elif record is None:
            return
        elif slot.phase is Phase.DRAINING:
            yield record.term_at or 0.0
        elif slot.phase is Phase.STOPPING:
            yield record.kill_at or 0.0
        elif slot.stop_asked_at is not None:
            yield slot.stop_asked_at
        elif slot.awaits_hooks:
            yield record.hooks.retry_at
        elif (settled := slot.active_probe) is not None:
            if slot.probe is None or not slot.probe.in_flight:  # otherwise ProbeDone will arrive
                yield slot.probe.next_at if slot.probe else slot.since
            if slot.phase is Phase.STARTING:
                yield record.process_started_at + settled.probe.deadline

    def _due(self, slot: Slot, now: float) -> Actions:
        record = slot.record
        if record is None or not slot.alive:
            return []
        if slot.phase not in STOPPING_PHASES:
            if slot.stop_asked_at is not None:
                if now >= slot.stop_asked_at or not self._dependents[slot.name.entry]:
                    return self._begin_stop(slot, now)
                self._agenda.wait_for(str(slot.name), slot.name.entry)
                return []
            if (word := self._replaced(slot, record)) is not None:
                return [e.Log("warn", f'{word} "{slot.name}"'), *self._begin_stop(slot, now)]
            return hooks.run_next(slot, now) or self._probe_due(slot, now)
        if slot.phase is Phase.DRAINING and now >= (record.term_at or 0.0):
            return self._send_stop_signal(slot, now)
        if slot.phase is Phase.STOPPING and now >= (record.kill_at or 0.0):
            return self._kill(slot, now)
        return hooks.run_next(slot, now)

    def _replaced(self, slot: Slot, record: Record) -> str | None:
        """Return why a running container must stop (its entry changed or was removed), or None."""
        if slot.instance is not None:
            return None if slot.instance.config == record.config else "Upgrading"
        return None if slot.broken is not None or self._wanted.keeps(slot.name.sandbox) else "Retired"

    def _slot_of(self, container_id: str) -> Slot | None:
        """Find a container's slot from its id, SANDBOX+PROCESS.N+START."""
        name = container_id.rpartition("+")[0].replace("+", "/", 1)
        slot = self._slots.get(name)
        return slot if slot is not None and slot.record is not None and slot.record.id == container_id else None

    def _is_gone(self, slot: Slot) -> bool:
        nothing_wanted = self.stopping or (slot.instance is None and slot.broken is None)
        return slot.phase is Phase.WAITING and nothing_wanted

    def _record_error(self, slot: Slot, reason: str) -> Actions:
        slot.error = reason
        return [e.Log("error", f'"{slot.name}": {reason}')]

    # --- adoption -----------------------------------------------------------------------------------------------------

    def _found(self, slot: Slot, record: Record, now: float, *, heard: bool) -> Actions:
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
            slot.record = _changed(record, sandbox_settings=dict(slot.instance.sandbox_settings))
            actions.append(e.WriteRecord(slot.record))
        if slot.instance is not None and slot.pending is not None:
            actions.append(e.Log("warn", f'"{slot.name}": {slot.pending}'))
        if slot.is_ready_unprobed:
            actions += self._became_ready(slot, now)
        if slot.phase is Phase.STARTING and not heard:
            slot.record = _changed(slot.record, unheard=True)  # a reload may follow
            actions.append(e.WriteRecord(slot.record))
        return actions

    # --- starting -----------------------------------------------------------------------------------------------------

    def _starts(self, now: float) -> Actions:
        if self.stopping or (self._holding_until is not None and not self._slow_starts):
            return []  # while a slow start delays a reload, crashed containers must not wait for it too
        launching = sum(slot.since + SLOW_START_S > now for slot in self._launching.values())
        actions: Actions = []
        while self._start_queue and launching < self._starts_at_once:
            not_before, name = heapq.heappop(self._start_queue)
            slot = self._slots.get(str(name))
            if slot is not None and slot.instance and slot.phase is Phase.WAITING and slot.not_before == not_before:
                actions += self._start_unless_blocked(slot, slot.instance, now)
                self._reindex(slot)
                launching += str(name) in self._launching
        return actions

    def _start_unless_blocked(self, slot: Slot, instance: Instance, now: float) -> Actions:
        if self._removal_counts[str(slot.name)] >= REMOVALS_MAX:
            slot.error = "waits until what earlier containers left is removed"
            return []
        waits_for, actions = self._awaited(instance, now)
        if waits_for:
            slot.error = slot.error or f"waits for {', '.join(waits_for)}"
            self._agenda.wait_for(str(slot.name), waits_for[0])
            return actions
        if self._waits_for_dependency(slot, instance, now):
            return actions
        slot.step(Step.LAUNCH, now)
        slot.record = self._new_record(instance, now)
        slot.not_before, slot.unheard = slot.record.restart_min, False
        return [*actions, e.Launch(instance, slot.record)]

    def _waits_for_dependency(self, slot: Slot, instance: Instance, now: float) -> bool:
        """`depends-on` holds up the first start of an instance in this boot, and no restart."""
        if slot.started_before or not instance.container.depends_on:
            return False
        slot.waits_for = self._unready_dependency(instance, now - slot.since)
        slot.error = slot.waits_for and f"waits for {slot.waits_for}"
        if slot.waits_for is not None:
            slot.not_before = now + DEPENDENCIES_EVERY_S
        return slot.waits_for is not None

    def _awaited(self, instance: Instance, now: float) -> tuple[list[str], Actions]:
        """The entries of `after` that are not ready yet, and a warning for each that does not exist."""
        waits_for: list[str] = []
        actions: Actions = []
        for awaited in instance.after:
            if awaited not in self._never_ready:
                if now < self._began_at + MISSING_AWAITED_S:
                    waits_for.append(awaited)
                elif (instance.name.entry, awaited) not in self._warned_missing:
                    self._warned_missing.add((instance.name.entry, awaited))
                    text = f'"{instance.name}" is to start after "{awaited}", which does not exist; it starts now'
                    actions.append(e.Log("warn", text))
            elif self._never_ready[awaited]:
                waits_for.append(awaited)
        return waits_for, actions

    def _new_record(self, instance: Instance, now: float) -> Record:
        config = instance.container
        return Record(
            name=str(instance.name),
            owner="master",
            config=instance.config,
            id=instance.name.container_id(now),
            state="starting",
            boot_id=self._boot_id,
            started_at=now,
            process_started_at=now,
            restart_min=now + config.restart_timeout,
            restart_process_only=config.restart_process_only,
            kill_timeout=config.kill_timeout,
            pre_stop_delay=config.pre_stop_delay,
            hooks=PendingHooks.of(config),
            stop_signal=config.stop_signal,
            kill_if_unhandled=config.kill_if_unhandled,
            normal_exit_codes=config.normal_exit_codes,
            image=str(instance.image),
            sandbox_settings=dict(instance.sandbox_settings),
            cgroup=f"{self._cgroup}/{instance.name.cgroup}",
            output=log_of(instance.name, instance.limits.output_to, self._output),
            ports={str(port.address): port.fd for port in instance.ports if port.shared},
        )

    def _launched(self, slot: Slot, record: Record, now: float) -> Actions:
        slot.step(Step.RUNS, now)
        slot.record = _changed(record, state="running")
        self._count_start(slot)
        pid = record.main_pid or record.init_pid
        actions: Actions = [e.Log("warn", f'Started "{slot.name}" (pid {pid})'), e.Count(slot.name.entry, "starts")]
        if slot.is_ready_unprobed:
            actions += self._became_ready(slot, now)
        else:
            actions.append(e.WriteRecord(slot.record))
        return [*actions, *(self._begin_stop(slot, now) if self.stopping else [])]

    def _not_launched(self, slot: Slot, event: e.NotLaunched, now: float) -> Actions:
        entry, record = slot.name.entry, slot.record
        assert record is not None
        slot.step(Step.ENDED, now)
        slot.record, slot.error = None, event.reason
        text = f'Cannot start "{slot.name}": {event.reason}'
        actions: Actions = [e.Log("error", text), e.WriteOutput(record, text)]
        if event.refused:
            slot.not_before = max(slot.not_before, now + REFUSED_AGAIN_S)
        else:
            actions += [e.Count(entry, "starts"), e.Count(entry, "deaths")]
            self._count_start(slot)
        slot.upgrading = False
        return [*actions, e.Count(entry, "failures"), self._removal(record)]

    def _launch_advanced(self, slot: Slot, now: float) -> None:
        """Only starts from before the reload was requested prolong it, so it cannot be put off for ever."""
        if self._holding_until is not None and slot.phase is Phase.LAUNCHING and slot.since <= self._held_at:
            self._holding_until = now + HOLD_WITHIN_S
            self._slow_starts.add(str(slot.name))

    def _launch_interrupted(self, slot: Slot, now: float) -> Actions:
        record = slot.record
        assert record is not None
        slot.step(Step.ENDED, now)
        slot.record, slot.not_before = None, now
        slot.upgrading, slot.started_before = False, bool(slot.restarts)
        return [e.Log("warn", f'The start of "{slot.name}" was interrupted; starting it again'), self._removal(record)]

    def _count_start(self, slot: Slot) -> None:
        slot.restarts += slot.started_before and not slot.upgrading
        slot.started_before, slot.upgrading = True, False

    # --- readiness and health -----------------------------------------------------------------------------------------

    def _became_ready(self, slot: Slot, now: float) -> Actions:
        assert slot.record is not None
        slot.step(Step.BECAME_READY, now)
        slot.ever_ready = True
        if not slot.restarts:  # otherwise keep the reason for the last restart
            slot.error = None
        slot.record = _changed(slot.record, ready_at=now)
        return [e.WriteRecord(slot.record)]

    def _probe_due(self, slot: Slot, now: float) -> Actions:
        settled, record = slot.active_probe, slot.record
        if settled is None or record is None or slot.instance is None:
            return []
        starting, deadline_at = slot.phase is Phase.STARTING, record.process_started_at + settled.probe.deadline
        if starting and now >= deadline_at and slot.unheard and settled.probe.notify is not None:
            return self._became_ready(slot, now)  # READY=1 is sent once, and may have been missed
        if starting and now >= deadline_at and settled.probe.on_deadline != "wait":
            last = slot.probe.last_failure if slot.probe and slot.probe.last_failure else settled.probe.describe()
            if settled.probe.on_deadline == "restart":
                return self._stop_unhealthy(slot, f"not ready within {settled.probe.deadline:g} s: {last}", now)
            text = f'"{slot.name}" counts as ready after {settled.probe.deadline:g} s, despite {last}'
            return [e.WriteOutput(record, text), *self._became_ready(slot, now)]
        if slot.probe is None:
            slot.probe = ProbeState(now + first_probe_in_s(settled, now - record.process_started_at, starting=starting))
        if now < slot.probe.next_at or slot.probe.in_flight:
            return []
        if settled.probe.notify is not None:
            slot.probe.next_at = deadline_at if starting and now < deadline_at else now + settled.interval_s
            failure = f"no WATCHDOG=1 within {settled.interval_s:g} s"
            return [] if starting else self._probe_failed(slot, failure, now)
        slot.probe.in_flight, slot.probe.next_at = True, now
        return [e.RunProbe(slot.instance, record, settled, is_health=not starting)]

    def _probe_done(self, slot: Slot, event: e.ProbeDone, now: float) -> Actions:
        settled = slot.active_probe
        if settled is None or slot.probe is None or not slot.probe.in_flight:
            return []
        slot.probe.in_flight = False
        assert slot.record is not None
        uptime_s = now - slot.record.process_started_at
        interval_s = probe_interval_s(settled, uptime_s, starting=slot.phase is Phase.STARTING)
        counts_from = now if settled.probe.timing == "docker" and not event.waited else slot.probe.next_at
        slot.probe.next_at = max(now, counts_from + interval_s)
        if event.waited:
            return []
        slot.probe.cannot_run = event.cannot_run and is_probe_program_due(settled, uptime_s)
        if event.failure is not None:
            return self._probe_failed(slot, event.failure, now)
        slot.probe.failures = 0
        return self._became_ready(slot, now) if slot.phase is Phase.STARTING else []

    def _probe_failed(self, slot: Slot, failure: str, now: float) -> Actions:
        settled = slot.active_probe
        assert settled is not None and slot.probe is not None
        slot.probe.failures += 1
        slot.probe.last_failure = failure
        if slot.phase is Phase.STARTING:
            slot.error = failure  # shown while it lasts; only the deadline ends it
            return []
        if slot.probe.failures < settled.probe.failures:
            return []
        return [e.Count(slot.name.entry, "unhealthy"), *self._stop_unhealthy(slot, f"unhealthy: {failure}", now)]

    def _notified(self, slot: Slot, notice: str, now: float) -> Actions:
        settled = slot.active_probe
        if settled is None or settled.probe.notify is None:
            return []
        if slot.phase is Phase.STARTING:
            return self._became_ready(slot, now) if notice == "READY=1" else []
        if notice == "WATCHDOG=1":
            slot.probe = ProbeState(now + settled.interval_s)
        return []

    def _stop_unhealthy(self, slot: Slot, reason: str, now: float) -> Actions:
        assert slot.record is not None
        slot.error = reason
        slot.record = _changed(slot.record, stop_reason=reason)
        return [e.Log("error", f'Stopping "{slot.name}": {reason}'), *self._begin_stop(slot, now)]

    # --- stopping -----------------------------------------------------------------------------------------------------

    def _stop_all(self, now: float) -> Actions:
        self._holding_until = None
        if self.stopping:
            return []
        self.stopping = True
        alive = [slot for slot in self._slots.values() if slot.alive and slot.record is not None]
        longest_s = max((longest_stop_s(slot.record) for slot in alive if slot.record), default=0)
        for slot in alive:
            if slot.phase not in STOPPING_PHASES:  # dependents first; when they take too long, all the rest at once
                slot.stop_asked_at = now + longest_s
        for name in self._slots:
            self._agenda.touch(name)
        return self.tick(now)

    def _begin_stop(self, slot: Slot, now: float) -> Actions:
        assert slot.record is not None
        slot.step(Step.DRAIN, now)
        slot.stop_asked_at = None
        delay_s = max(slot.record.pre_stop_delay, self._drain_delay(slot.record))
        drain = self._plan_drain(slot.record, now)
        if drain is not None and drain.request_ports:
            delay_s = max(delay_s, slot.record.kill_timeout)
        slot.record = _changed(slot.record, state="stopping", term_at=now + delay_s, drain=drain)
        if delay_s <= 0:
            return self._send_stop_signal(slot, now)
        return [e.WriteRecord(slot.record)]

    def _send_stop_signal(self, slot: Slot, now: float) -> Actions:
        if postponed := hooks.begin_pre_stop(slot, now):
            return postponed
        record = slot.record
        assert record is not None
        slot.step(Step.TERM, now)
        slot.record = _changed(record, term_sent_at=now, kill_at=now + record.kill_timeout)
        # The record first: a master that dies in between must not send the signal twice.
        number = signal.Signals[f"SIG{record.stop_signal}"]
        return [e.WriteRecord(slot.record), e.SendSignal(record.id, number, or_kill=record.kill_if_unhandled)]

    def _kill(self, slot: Slot, now: float) -> Actions:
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

    # --- exits --------------------------------------------------------------------------------------------------------

    def _process_changed(self, slot: Slot, event: e.ProcessChanged, now: float) -> Actions:
        """Handle an exit or restart of the main process under `restart-process-only`."""
        life, before = event.life, slot.record
        assert before is not None
        starts = life.starts - before.starts
        if starts <= 0 and life.ends <= before.ends:
            return []
        actions = self._count_ends(slot, life, now)
        slot.step(Step.PROCESS_CHANGED, now)
        slot.record = _changed(slot.record, ready_at=None, main_pid=event.main_pid, starts=life.starts)
        if starts > 0:
            slot.record, slot.unheard = _changed(slot.record, unheard=False), False
            slot.restarts += starts
            actions.append(e.Count(slot.name.entry, "starts", starts))
        if life.starts > life.ends:
            slot.record = _changed(slot.record, process_started_at=life.at)
            if slot.instance is not None:
                words = (slot.instance.container.executable, *slot.instance.arguments)
                actions.append(e.WriteOutput(slot.record, start_line(str(slot.name), words)))
            if slot.is_ready_unprobed:
                return [*actions, *self._became_ready(slot, now)]
        return [*actions, e.WriteRecord(slot.record)]

    def _ended(self, slot: Slot, life: Life, now: float) -> Actions:
        actions = self._count_ends(slot, life, now)
        record = slot.record
        assert record is not None
        actions += self._apply_restart_policy(slot, life, now)
        slot.step(Step.ENDED, now)
        if slot.broken is not None:
            slot.error = slot.broken.reason
        slot.record, slot.stop_asked_at = None, None
        return [*actions, self._removal(record)]

    def _apply_restart_policy(self, slot: Slot, life: Life, now: float) -> Actions:
        """Leave an instance stopped if its policy says so. A container that lithos stops has not finished its work."""
        if slot.instance is None or slot.upgrading or self.stopping or slot.phase in STOPPING_PHASES:
            return []
        ending = life.ending or Ending(signal=signal.SIGKILL)
        assert slot.record is not None
        if is_restarted(slot.instance.container, slot.record, ending, slot.restarts):
            return []
        slot.final_exit = self.final_exits[str(slot.name)] = FinalExit(
            config=slot.instance.config,
            boot_id=self._boot_id,
            at=round((now + self._to_epoch_s) * 1000),
            error=None if ending.code == 0 else f"{ending}, and its restart policy leaves it stopped",
        )
        slot.ever_ready |= ending.code == 0
        return [e.WriteFinalExits(dict(self.final_exits))]

    def _count_ends(self, slot: Slot, life: Life, now: float) -> Actions:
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
        uptime_s = max(0, int((life.at if life.ending is not None else now) - record.process_started_at))
        slot.record = _changed(record, ends=life.ends, oom_count=life.oom_count)
        actions: Actions = [
            e.Log("error", f'Container "{slot.name}" (pid: {record.main_pid or record.init_pid}) {ending}'),
            e.WriteOutput(record, f'Process "{slot.name}" {ending}, uptime {uptime_s}s'),
            e.Count(entry, "deaths", deaths),
        ]
        if ending.out_of_memory:
            slot.oom_kills += 1
            actions.append(e.Count(entry, "oom_kills"))
        may_complete = slot.instance is not None and not is_restarted(slot.instance.container, record, ending, 0)
        has_completed = may_complete and ending.code == 0 and slot.phase not in STOPPING_PHASES
        if not has_completed and counts_as_failure(record, ending, killed=slot.phase is Phase.KILLED):
            actions.append(e.Count(entry, "failures", deaths))
            if ending.is_crash and record.term_sent_at is None:
                actions.append(e.Count(entry, "crashes", deaths))
        return actions

    def _removal(self, record: Record) -> e.Remove:
        self._removal_counts[record.name] += record.id not in self._removals
        self._removals[record.id] = record.name
        retired = record.name not in self._wanted.instances and record.name not in self._wanted.broken
        return e.Remove(_changed(record, state="ended"), retired=retired or self.stopping)

    # --- queries ------------------------------------------------------------------------------------------------------

    @property
    def finished(self) -> bool:
        """Whether shutdown is complete."""
        return self.stopping and not self._slots and not self._removals

    @property
    def has_converged(self) -> bool:
        """Whether every configured instance has been ready."""
        return not any(self._never_ready.values())

    def may_leave(self, now: float) -> bool:
        """Whether a requested reload may proceed: starts in progress have finished or timed out."""
        return self._holding_until is not None and (not self._launching or now >= self._holding_until)

    def record_of(self, container_id: str) -> Record | None:
        slot = self._slot_of(container_id)
        return None if slot is None else slot.record

    def addresses_in_use(self, now: float) -> Collection[Address]:
        """The shared sockets that must stay open."""
        return {address for slot in self._slots.values() for address in slot.addresses(now, stopping=self.stopping)}

    def levels(self) -> dict[str, tuple[int, int, int]]:
        """Configured, running and ready instances by entry."""
        found: dict[str, tuple[int, int, int]] = {}
        for slot in self._slots.values():
            wanted = slot.instance is not None or slot.broken is not None
            instances, running, ready = found.get(slot.name.entry, (0, 0, 0))
            is_ready = slot.phase is Phase.READY
            found[slot.name.entry] = (instances + wanted, running + (wanted and slot.alive), ready + is_ready)
        return found

    @property
    def retired(self) -> int:
        """The number of running containers that are no longer configured."""
        return sum(slot.alive and self._is_unwanted(slot) for slot in self._slots.values())

    def _is_unwanted(self, slot: Slot) -> bool:
        return slot.instance is None and slot.broken is None and not self._wanted.keeps(slot.name.sandbox)

    @property
    def removals(self) -> int:
        return len(self._removals)

    def statuses(self) -> tuple[InstanceStatus, ...]:
        """Every instance by name."""
        for name in self._slots.keys() - self._statuses.keys():
            self._statuses[name] = self._slots[name].status(self._ticked_at, self._to_epoch_s, self._output)
        return tuple(self._statuses[name] for name in sorted(self._slots))


def _changed(record: Record | None, **fields: object) -> Record:
    assert record is not None
    return msgspec.structs.replace(record, **fields)
