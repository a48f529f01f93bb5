"""The supervisor: decides when to start, health-check, stop and restart instances. It does no I/O.

Each instance has a slot that follows the state machine in `slots.py`, by the steps in `transitions/`. An adopted
container enters it through `Found` and is then treated like any other. `reconfigure` adopts the containers of changed
instances in the same way.

The caller first reports every record of this boot. It then performs the returned actions, reports results to `receive`,
and calls `tick` by `next_tick_at`. Times are CLOCK_BOOTTIME seconds. Container ids are unique, so a replacement need
not wait for its predecessor's files to be removed.
"""

from __future__ import annotations

import heapq
import signal
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping
from pathlib import Path
from typing import Final

import msgspec

from manor.host.lithos_files.field_types import InstanceName
from manor.host.lithos_files.final_exits import FinalExit
from manor.host.lithos_files.state import Drain, Ending, InstanceStatus, Life, Record
from manor.lithos import events as e
from manor.lithos import hooks
from manor.lithos.agenda import Agenda
from manor.lithos.events import Actions
from manor.lithos.policies import is_restarted, longest_stop_s
from manor.lithos.slots import STOPPING_PHASES, Phase, Slot, Step, changed
from manor.lithos.transitions import exits, readiness, saving, starting, stopping, stores
from manor.lithos.validation.results import Address, DesiredState, Instance

MISSING_AWAITED_S: Final = 60.0  # how long an entry waits for one that does not exist
HOLD_WITHIN_S: Final = 10.0  # how long a restart in place waits for starts that make no progress
DEPENDENCIES_EVERY_S: Final = 0.25  # how often an instance that waits for `depends-on` or a schedule asks again
SLOW_START_S: Final = 2.0  # a slower start is not CPU-bound, so it gives up its start slot
VERDICT_WITHIN_S: Final = 3.0  # from the first exit of an update's new instance to its rollback
REMOVALS_MAX: Final = 3  # unfinished removals per instance before its next start waits


class Supervisor:
    """Turns events into actions. Perform the actions in order; tick by `next_tick_at`."""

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
        is_held: Callable[[Instance, float], bool] = lambda _instance, _now: False,
        is_successor: Callable[[InstanceName], bool] = lambda _name: False,
        servers: stopping.Servers | None = None,
    ) -> None:
        """Create a slot for each desired instance.

        Args:
            output, cgroup: the parents of the instances' logs and cgroups.
            earlier: the statuses that the previous master published.
            to_epoch_s: the offset from this clock to Unix time.
            final_exits: the stored exits of instances that stay stopped.
            unready_dependency: names what an instance still waits for, after so many seconds.
            plan_drain: describes the drain of a service's instance, which `Drained` can end early.
            is_held: whether an instance has to wait for the first schedule after a boot.
            is_successor: whether an instance replaces a server in an update that can still be rolled back.
            servers: observes those that have to save their data before their container stops.
        """
        self._wanted = wanted
        self._boot_id = boot_id
        self._drains = stopping.Drains(drain_delay, plan_drain, servers)
        self._unready_dependency = unready_dependency
        self._is_held = is_held
        self._is_successor = is_successor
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
        """Return whether no start in progress is affected. A reload would wait for those."""
        is_leaving = self.stopping or self._holding_until is not None
        return not is_leaving and all(slot.is_as_in(wanted) for slot in self._launching.values())

    def reconfigure(self, wanted: DesiredState, now: float) -> Actions:
        """Take a new desired state, if `can_reconfigure` allows it. The next tick stops and starts containers."""
        self._wanted, self._began_at = wanted, now
        held = {name: one for name, one in self.final_exits.items() if self._still_holds(name, one)}
        actions: Actions = [] if held == self.final_exits else [e.WriteFinalExits(dict(held))]
        self.final_exits, self._start_queue, self._never_ready = held, [], {}
        self._dependents.clear()
        for name in sorted({*self._slots, *wanted.instances, *wanted.broken}, key=InstanceName.parse):
            old = self._slots.get(name)
            if old is None or not old.is_as_in(wanted):
                before = None if old is None else old.status(now, self._to_epoch_s, self._output)
                self._slots[name] = self._new_slot(name, before, now)
                if old is not None and old.record is not None:
                    actions += starting.adopt(self._slots[name], old.record, now, heard=True)
            slot = self._slots[name]
            if slot.instance is not None or slot.broken is not None:
                self._never_ready.setdefault(slot.name.entry, set()).add(name)
            self._agenda.touch(name)
            self._reindex(slot)
        return actions

    def _still_holds(self, name: str, final_exit: FinalExit) -> bool:
        if (instance := self._wanted.instances.get(name)) is not None:
            return final_exit.config == instance.config
        return name in self._wanted.broken or self._wanted.keeps(name.partition("/")[0])

    def _remember(self, slot: Slot, before: InstanceStatus | None) -> None:
        if before is None or before.waits_for is not None:
            return
        slot.restarts, slot.oom_kills, slot.exit_status = before.restarts, before.oom_kills, before.exit_status
        if slot.instance is not None and before.image == slot.instance.entry.image:
            slot.crashed_after_ms = before.crashed_after_ms or 0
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
                return starting.adopt(slot, event.record, now, heard=event.heard)
            case e.Launched():
                actions = starting.launched(slot, event.record, now)
                return actions + (stopping.begin(slot, self._drains, now) if self.stopping else [])
            case e.LaunchDeferred():
                return self._forget_exit(slot) + starting.deferred(slot, event, now, self._removal)
            case e.DatabaseFound():
                return starting.database_found(slot, event.volume)
            case e.StoreAccepted():
                return stores.accepted(slot, now)
            case e.StoreRefused():
                return stores.refused(slot, event.reason, now)
            case e.NotLaunched():
                return self._forget_exit(slot) + starting.not_launched(slot, event, now, self._removal)
            case e.LaunchAdvanced():
                self._launch_advanced(slot, now)
            case e.LaunchInterrupted():
                return self._forget_exit(slot) + starting.launch_interrupted(slot, now, self._removal)
            case e.ProcessChanged():
                return exits.process_changed(slot, event, now)
            case e.Ended():
                return self._ended(slot, event, now)
            case e.ServersExited():
                return saving.servers_exited(slot, self._drains, now)
            case e.PortsOpened():
                readiness.ports_opened(slot, now)
            case e.ProbeDone():
                return readiness.probe_done(slot, self._drains, event, now)
            case e.HookDone():
                actions = hooks.finish(slot, event, now)
                return actions + (readiness.became_ready(slot, now) if slot.is_ready_unprobed else [])
            case e.Notified():
                return readiness.notified(slot, event.notice, now)
            case e.Closed() if slot.phase is Phase.DRAINING:
                slot.record = changed(slot.record, closed_at=now, term_at=now + event.finish_within_s)
                return [e.WriteRecord(slot.record)]
            case e.Drained() if slot.phase is Phase.DRAINING and (record := slot.record) and record.drain:
                slot.record = changed(record, term_at=record.drain.since + record.pre_stop_delay, drain=None)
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
        """Update what is derived from a changed slot, and wake the instances that waited for it."""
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
            yield self._signal_due_at(slot)
        elif slot.phase is Phase.STOPPING:
            yield slot.grace_ends_at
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
                    return stopping.begin(slot, self._drains, now)
                self._agenda.wait_for(str(slot.name), slot.name.entry)
                return []
            if (word := self._replaced(slot, record)) is not None:
                return [e.Log("warn", f'{word} "{slot.name}"'), *stopping.begin(slot, self._drains, now)]
            return hooks.run_next(slot, now) or readiness.probe_due(slot, self._drains, now)
        if slot.phase is Phase.DRAINING and now >= self._signal_due_at(slot):
            return stopping.send_stop_signal(slot, now, self._drains.servers)
        if slot.phase is Phase.STOPPING and now >= slot.grace_ends_at:
            return saving.grace_ended(slot, self._drains.servers, now, is_shutdown=self.stopping)
        return hooks.run_next(slot, now)

    def _signal_due_at(self, slot: Slot) -> float:
        return stopping.signal_due_at(slot, self._drains, is_shutdown=self.stopping)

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
        if self._waits_for_schedule(slot, instance, now):
            return []
        waits_for, actions = self._awaited(instance, now)
        if waits_for:
            slot.error = slot.error or f"waits for {', '.join(waits_for)}"
            self._agenda.wait_for(str(slot.name), waits_for[0])
            return actions
        if self._waits_for_dependency(slot, instance, now):
            return actions
        slot.step(Step.LAUNCH, now)
        slot.record = starting.new_record(
            instance, now, boot_id=self._boot_id, cgroup=self._cgroup, output=self._output, is_set_up=slot.is_set_up
        )
        slot.not_before, slot.unheard = slot.record.restart_min, False
        if instance.container.restart == "no" and instance.container.readiness is None:
            # A command must not start over after a reboot, so a later master reads this unless it has ended.
            actions += self._store_exit(slot, "was interrupted", now)
        return [*actions, e.Launch(instance, slot.record)]

    def _waits_for_schedule(self, slot: Slot, instance: Instance, now: float) -> bool:
        was_waiting = slot.awaits_schedule
        slot.awaits_schedule = self._is_held(instance, now)
        if slot.awaits_schedule:
            slot.waits_for = "a schedule, because the node has booted"
            slot.error = f"waits for {slot.waits_for}"
            slot.not_before = now + DEPENDENCIES_EVERY_S
        elif was_waiting:
            slot.waits_for = slot.error = None
        return slot.awaits_schedule

    def _waits_for_dependency(self, slot: Slot, instance: Instance, now: float) -> bool:
        """Return whether the instance has to wait for a dependency.

        `depends-on` holds up the first start of an instance in this boot, and no restart.
        """
        if slot.started_before or slot.awaited_database is not None or not instance.container.depends_on:
            return False
        was_waiting = slot.waits_for is not None
        slot.waits_for = self._unready_dependency(instance, now - slot.since)
        if slot.waits_for is not None:
            slot.error = f"waits for {slot.waits_for}"
            slot.not_before = now + DEPENDENCIES_EVERY_S
        elif was_waiting:
            slot.error = None
        return slot.waits_for is not None

    def _awaited(self, instance: Instance, now: float) -> tuple[list[str], Actions]:
        """Return the entries of `after` that are not ready yet, and a warning for each that does not exist."""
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

    def _launch_advanced(self, slot: Slot, now: float) -> None:
        """Let a pending reload wait longer for a start that makes progress.

        Only starts from before the reload was requested prolong it, so it cannot be put off for ever.
        """
        if self._holding_until is not None and slot.phase is Phase.LAUNCHING and slot.since <= self._held_at:
            self._holding_until = now + HOLD_WITHIN_S
            self._slow_starts.add(str(slot.name))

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

    # --- exits --------------------------------------------------------------------------------------------------------

    def _ended(self, slot: Slot, event: e.Ended, now: float) -> Actions:
        actions = exits.count_ends(slot, event.life, now)
        record = slot.record
        assert record is not None
        was_stopped = event.was_stopped or slot.phase in STOPPING_PHASES
        slot.is_set_up = record.hooks.is_layer_kept and not (record.hooks.post_start or was_stopped)
        if not (event.was_stopped or record.saving):
            actions += self._apply_restart_policy(slot, event.life, now)
        if slot.phase is Phase.STARTING and not slot.restarts and self._is_successor(slot.name):
            # A program may ignore its stop signal while it starts, so a second start would hold up the old release.
            slot.not_before = max(slot.not_before, now + VERDICT_WITHIN_S)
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
        if is_restarted(slot.instance, slot.record, ending, slot.restarts):
            return []
        actions = self._store_exit(slot, None if ending.code == 0 else str(ending), now)
        slot.final_exit = self.final_exits[str(slot.name)]
        slot.ever_ready |= ending.code == 0
        return actions

    def _store_exit(self, slot: Slot, failure: str | None, now: float) -> Actions:
        assert slot.instance is not None
        outcome = "its restart policy leaves it stopped"
        if slot.instance.container.restart == "auto":
            outcome = "stays stopped; to have it restarted, write `restart: unless-stopped`"
        self.final_exits[str(slot.name)] = FinalExit(
            config=slot.instance.config,
            boot_id=self._boot_id,
            at=round((now + self._to_epoch_s) * 1000),
            error=failure and f"{failure}, and {outcome}",
        )
        return [e.WriteFinalExits(dict(self.final_exits))]

    def _forget_exit(self, slot: Slot) -> Actions:
        """Withdraw the interruption that was stored for a launch, if the command has not run after all."""
        if self.final_exits.pop(str(slot.name), None) is None:
            return []
        return [e.WriteFinalExits(dict(self.final_exits))]

    def clock_stepped(self, step_ms: int) -> None:
        """Publish all times by the wall clock as it is now. The caller stores `final_exits` again."""
        self._to_epoch_s += step_ms / 1000
        self._statuses.clear()
        for name, final_exit in self.final_exits.items():
            self.final_exits[name] = msgspec.structs.replace(final_exit, at=final_exit.at + step_ms)
        for slot in self._slots.values():
            if slot.final_exit is not None:
                slot.final_exit = msgspec.structs.replace(slot.final_exit, at=slot.final_exit.at + step_ms)

    def _removal(self, record: Record) -> e.Remove:
        self._removal_counts[record.name] += record.id not in self._removals
        self._removals[record.id] = record.name
        retired = record.name not in self._wanted.instances and record.name not in self._wanted.broken
        return e.Remove(changed(record, state="ended"), retired=retired or self.stopping)

    # --- queries ------------------------------------------------------------------------------------------------------

    @property
    def finished(self) -> bool:
        """Return whether shutdown is complete."""
        return self.stopping and not self._slots and not self._removals

    @property
    def has_converged(self) -> bool:
        """Return whether every configured instance has been ready."""
        return not any(self._never_ready.values())

    def may_leave(self, now: float) -> bool:
        """Return whether a requested reload may proceed: starts in progress have finished or timed out."""
        return self._holding_until is not None and (not self._launching or now >= self._holding_until)

    def record_of(self, container_id: str) -> Record | None:
        slot = self._slot_of(container_id)
        return None if slot is None else slot.record

    def addresses_in_use(self, now: float) -> Collection[Address]:
        """Return the shared sockets that must stay open."""
        return {address for slot in self._slots.values() for address in slot.addresses(now, stopping=self.stopping)}

    def levels(self) -> dict[str, tuple[int, int, int]]:
        """Count the configured, running and ready instances of each entry."""
        found: dict[str, tuple[int, int, int]] = {}
        for slot in self._slots.values():
            wanted = slot.instance is not None or slot.broken is not None
            instances, running, ready = found.get(slot.name.entry, (0, 0, 0))
            is_ready = slot.phase is Phase.READY
            found[slot.name.entry] = (instances + wanted, running + (wanted and slot.alive), ready + is_ready)
        return found

    @property
    def retired(self) -> int:
        """Return the number of running containers that are no longer configured."""
        return sum(slot.alive and self._is_unwanted(slot) for slot in self._slots.values())

    def _is_unwanted(self, slot: Slot) -> bool:
        return slot.instance is None and slot.broken is None and not self._wanted.keeps(slot.name.sandbox)

    @property
    def removals(self) -> int:
        return len(self._removals)

    def statuses(self) -> tuple[InstanceStatus, ...]:
        """Return the status of every instance, sorted by name."""
        for name in self._slots.keys() - self._statuses.keys():
            self._statuses[name] = self._slots[name].status(self._ticked_at, self._to_epoch_s, self._output)
        return tuple(self._statuses[name] for name in sorted(self._slots))
