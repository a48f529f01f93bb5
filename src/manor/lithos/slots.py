"""The state machine of one instance, and the supervisor's per-instance state."""

from __future__ import annotations

import signal
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from manor.host.lithos_files.field_types import InstanceName
from manor.host.lithos_files.final_exits import FinalExit
from manor.host.lithos_files.output import JOURNAL, log_of
from manor.host.lithos_files.processes import ProcessEntry, entry_of_instance
from manor.host.lithos_files.state import Ending, InstanceState, InstanceStatus, Record
from manor.lithos.policies import first_probe_in_s
from manor.lithos.validation.results import Address, Broken, DesiredState, Instance, ResolvedProbe
from manor.lithos.validation.sandbox_changes import describe_pending

ALL_ADDRESSES: Final = ("0.0.0.0", "::")

_CHECK_TAKES_S: Final = 2.0


class Phase(Enum):
    WAITING = "waiting"  # no container; waits for `restart-timeout`, `after` or a free start slot
    LAUNCHING = "launching"
    STARTING = "starting"  # runs, not ready yet
    READY = "ready"
    DRAINING = "draining"  # no more ready, `pre-stop-delay` runs
    STOPPING = "stopping"  # the stop signal is sent, the kill timeout runs
    KILLED = "killed"


class Step(Enum):
    LAUNCH = "launch"
    RUNS = "runs"
    BECAME_READY = "became ready"
    PROCESS_CHANGED = "process changed"  # its init starts another one in the same container
    DRAIN = "drain"
    TERM = "term"
    KILL = "kill"
    RESUME = "resume"  # its server has refused to stop, and it is wanted again
    ENDED = "ended"


TRANSITIONS: Final[Mapping[Phase, Mapping[Step, Phase]]] = {
    Phase.WAITING: {Step.LAUNCH: Phase.LAUNCHING},
    Phase.LAUNCHING: {Step.RUNS: Phase.STARTING, Step.ENDED: Phase.WAITING},
    Phase.STARTING: {
        Step.BECAME_READY: Phase.READY,
        Step.PROCESS_CHANGED: Phase.STARTING,
        Step.DRAIN: Phase.DRAINING,
        Step.ENDED: Phase.WAITING,
    },
    Phase.READY: {Step.PROCESS_CHANGED: Phase.STARTING, Step.DRAIN: Phase.DRAINING, Step.ENDED: Phase.WAITING},
    Phase.DRAINING: {Step.PROCESS_CHANGED: Phase.DRAINING, Step.TERM: Phase.STOPPING, Step.ENDED: Phase.WAITING},
    Phase.STOPPING: {
        Step.PROCESS_CHANGED: Phase.STOPPING,
        Step.KILL: Phase.KILLED,
        Step.RESUME: Phase.STARTING,
        Step.ENDED: Phase.WAITING,
    },
    Phase.KILLED: {Step.PROCESS_CHANGED: Phase.KILLED, Step.ENDED: Phase.WAITING},
}
# Tuples, not sets: these are tested very often, and hashing an enum is slow.
STOPPING_PHASES: Final = (Phase.DRAINING, Phase.STOPPING, Phase.KILLED)
ALIVE: Final = (Phase.READY, Phase.STARTING, *STOPPING_PHASES)


@dataclass(slots=True)
class ProbeState:
    """The state of a readiness or liveness probe."""

    next_at: float
    in_flight: bool = False
    failures: int = 0
    last_failure: str | None = None
    cannot_run: bool = False
    counted_failures: int = 0  # of a readiness check, those that Docker would have seen and counted
    counted_at: float | None = None  # the last of them


@dataclass(slots=True)
class Slot:
    """The desired and actual state of one instance, which has at most one container. Times are since boot."""

    name: InstanceName
    since: float
    instance: Instance | None = None  # what to start; None if unconfigured or broken
    broken: Broken | None = None
    phase: Phase = Phase.WAITING
    record: Record | None = None  # of its container
    upgrading: bool = False  # the container is an older one, to be replaced
    not_before: float = 0.0  # of the next start
    ever_ready: bool = False
    unheard: bool = False  # it may have sent READY=1 while no master was running
    restarts: int = 0
    started_before: bool = False
    error: str | None = None
    stop_asked_at: float | None = None  # at shutdown, how long to wait for its dependents
    probe: ProbeState | None = None
    oom_kills: int = 0
    exit_status: int | None = None
    is_set_up: bool = False  # its last container exited by itself after `post-start`, and its files are kept
    final_exit: FinalExit | None = None  # it stays stopped
    waits_for: str | None = None  # a service in `depends-on`, or a schedule
    hook_run: str | None = None  # the last one requested in this phase
    awaited_database: str | None = None  # the volume on which another container runs the server; empty: it may yet
    crashed_after_ms: int = 0  # its longest run that ended in a crash
    has_opened_ports: bool = False  # those of its predecessor, while it is starting
    failed_starts: int = 0  # in a row, before its program ran
    awaits_schedule: bool = False  # see `boot_hold.py`
    unsaved: tuple[str, ...] = ()  # the volumes for which it is spared; see `transitions/saving.py`
    check_at: float = 0.0  # when that is decided again
    has_passed_probe: bool = False  # while its record `awaits_store`

    @property
    def alive(self) -> bool:
        return self.phase in ALIVE

    @property
    def awaits_hooks(self) -> bool:
        return self.phase is Phase.STARTING and self.record is not None and bool(self.record.hooks.post_start)

    @property
    def is_ready_unprobed(self) -> bool:
        """Return whether its process runs, and has neither a hook nor a probe to wait for.

        A container that is withdrawn, replaced or broken has no config to ask, so its record has to say so.
        """
        record = self.record
        if self.phase is not Phase.STARTING or record is None or self.awaits_hooks or record.ends >= record.starts:
            return False
        if self.instance is None or self.instance.config != record.config:
            return record.is_unprobed
        return self.instance.readiness is None

    def is_as_in(self, wanted: DesiredState) -> bool:
        name = str(self.name)
        return (self.instance, self.broken) == (wanted.instances.get(name), wanted.broken.get(name))

    def is_due(self, now: float) -> bool:
        """Return whether it has no container, and may get one now."""
        return self.phase is Phase.WAITING and self.final_exit is None and self.not_before <= now

    @property
    def active_probe(self) -> ResolvedProbe | None:
        """Return the probe that runs now: readiness while starting, health while ready. An older container has none."""
        if self.instance is None or self.upgrading or self.awaits_hooks or self.has_passed_probe:
            return None
        if self.phase is Phase.STARTING:
            return self.instance.readiness
        return self.instance.health if self.phase is Phase.READY else None

    def step(self, step: Step, now: float) -> None:
        """Make a transition. One that is not in TRANSITIONS is a bug and raises AssertionError."""
        assert step in TRANSITIONS[self.phase], f"{self.name}: no `{step.value}` from `{self.phase.value}`"
        is_still_stopping = self.phase in STOPPING_PHASES and step in (Step.TERM, Step.KILL)
        is_still_waiting = self.awaited_database is not None and step is not Step.RUNS
        if not (is_still_stopping or is_still_waiting):
            self.since = now
        self.phase = TRANSITIONS[self.phase][step]
        self.probe = None
        self.hook_run = None
        self.has_opened_ports = False
        self.has_passed_probe = False
        self.unsaved = ()

    @property
    def grace_ends_at(self) -> float:
        assert self.record is not None
        return self.check_at if self.unsaved else self.record.kill_at or 0.0

    def addresses(self, now: float, *, stopping: bool) -> Iterator[Address]:
        """Yield the shared sockets of its container, and of an upgrade or a start that is under way."""
        if self.record is not None:
            yield from map(Address.parse, self.record.ports)
        if self.instance is not None and not stopping and (self.upgrading or self.is_due(now)):
            yield from (port.address for port in self.instance.ports if port.shared)

    def status(self, now: float, to_epoch_s: float, output: Path) -> InstanceStatus:
        """Build its entry in status.json."""
        record, instance = self.record, self.instance
        shown: ProcessEntry | Broken = self.broken or Broken("", "", "")
        if record is not None and (instance is None or instance.config != record.config):
            shown = entry_of_instance(record.config)
        elif instance is not None:
            shown = instance.entry
        log = record.output if record is not None else None
        if instance is not None and log is None:
            log = log_of(self.name, instance.limits.output_to, output)
        ports = {Address.parse(text): fd for text, fd in record.ports.items()} if record is not None else {}
        hosts = {address.host for address in ports}
        waits = self.phase is Phase.WAITING and self.not_before > now and not (self.final_exit or self.waits_for)
        waits = waits and self.awaited_database is None
        check_cannot_run = self.phase is Phase.STARTING and self.probe is not None and self.probe.cannot_run
        hook_failure = record.hooks.failure if record is not None and self.awaits_hooks else None
        return InstanceStatus(
            name=str(self.name),
            image=shown.image,
            config=shown.config,
            state=self._state,
            since=self.final_exit.at if self.final_exit else round((self.since + to_epoch_s) * 1000),
            pid=record.main_pid if record is not None and self.alive else None,
            restarts=self.restarts,
            ports={str(address.port): fd for address, fd in ports.items()},
            address=hosts.pop() if len(hosts) == 1 and hosts.isdisjoint(ALL_ADDRESSES) else None,
            output=None if log in (None, JOURNAL) else log,
            next_start=round((self.not_before + to_epoch_s) * 1000) if waits else None,
            error=self.final_exit.error if self.final_exit else hook_failure or self.error,
            oom_kills=self.oom_kills,
            exit_status=self.exit_status,
            pending=self.pending,
            waits_for=self.waits_for,
            awaits_schedule=self.awaits_schedule or UNSET,
            check_cannot_run=check_cannot_run or UNSET,
            check_failed=self._has_failed_check or UNSET,
            passed_first_check=self._has_passed_first_check or UNSET,
            hook_failed=bool(hook_failure) or UNSET,
            writes_to_host=(instance is not None and instance.writes_to_host) or UNSET,
            database=self.awaited_database or (record.database if record else None) or UNSET,
            crashed_after_ms=self.crashed_after_ms or UNSET,
            failed_starts=self.failed_starts or UNSET,
            drained=self.phase in (Phase.STOPPING, Phase.KILLED) or UNSET,
            unsaved=self.unsaved or UNSET,
        )

    @property
    def pending(self) -> str | None:
        """Return how the running container differs from its sandbox, unless it is about to be replaced anyway."""
        if self.record is None or self.upgrading or self.phase in STOPPING_PHASES:
            return None
        if self.instance is not None:
            return describe_pending(self.record.sandbox_settings, self.instance.sandbox_settings)
        return None if self.broken is None else f"runs with its earlier config and cannot restart: {self.broken.reason}"

    @property
    def _has_passed_first_check(self) -> bool:
        """Return whether it became ready at its first regular check, so that its start may have been much shorter."""
        readiness = self.instance.readiness if self.instance is not None else None
        if readiness is None or self.record is None or self.record.ready_at is None:
            return False
        first_s = first_probe_in_s(readiness, 0.0, starting=True)
        return 0 < first_s <= self.record.ready_at - self.record.process_started_at < first_s + _CHECK_TAKES_S

    @property
    def _has_failed_check(self) -> bool:
        """Return whether it has not been ready yet, and Docker would call it unhealthy."""
        health = self.instance.health if self.instance is not None else None
        if self.phase is not Phase.STARTING or self.probe is None or health is None:
            return False
        return self.probe.counted_failures >= health.probe.failures

    @property
    def _state(self) -> InstanceState:
        if self.phase in STOPPING_PHASES:
            unhealthy = self.record is not None and self.record.stop_reason is not None and self.ever_ready
            return "unhealthy" if unhealthy else "stopping"
        if self.final_exit is not None:
            return "completed" if self.final_exit.error is None else "failed"
        if self.phase is Phase.WAITING:
            return "broken" if self.instance is None and self.broken is not None else "waiting"
        if self.awaited_database is not None:  # also while it tries again
            return "waiting"
        return "ready" if self.phase is Phase.READY else "starting"


def counts_as_failure(record: Record, ending: Ending, *, killed: bool) -> bool:
    """Return whether an exit is a failure. `killed` means that it outlasted its kill timeout."""
    if killed or record.stop_reason is not None:
        return True
    if ending.code is not None and ending.code in record.normal_exit_codes:
        return False
    return not (record.term_sent_at is not None or ending.signal == signal.SIGTERM)


def changed(record: Record | None, **fields: object) -> Record:
    assert record is not None
    return replace(record, **fields)
