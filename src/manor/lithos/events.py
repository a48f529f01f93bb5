"""The supervisor's inputs (events) and outputs (actions)."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

from manor.host.lithos_files.container import Hook
from manor.host.lithos_files.final_exits import FinalExit
from manor.host.lithos_files.state import Life, Record
from manor.lithos.validation.results import Instance, ResolvedProbe

# --- events. `id` is a container id; events for unknown containers are ignored ----------------------------------------


@dataclass(frozen=True, slots=True)
class Found:
    """A container to adopt from an earlier master. If it has exited, `Ended` follows.

    `heard` is true if its notify socket stayed open, so that no notification was lost.
    """

    record: Record
    heard: bool = True


@dataclass(frozen=True, slots=True)
class Launched:
    """The container runs; record is the one of the Launch action, completed with pids."""

    record: Record


@dataclass(frozen=True, slots=True)
class LaunchDeferred:
    """Nothing was started, because another container runs a database server on `volume`.

    That is empty if the other container has only just started, and may yet do so.
    """

    id: str
    reason: str
    volume: str


@dataclass(frozen=True, slots=True)
class DatabaseFound:
    """A process of the container was seen to be a database server on this volume."""

    id: str
    volume: str


@dataclass(frozen=True, slots=True)
class StoreAccepted:
    """A container with `awaits_store` may become ready."""

    id: str


@dataclass(frozen=True, slots=True)
class StoreRefused:
    """The container's database server must not go on, because it may be running without its data."""

    id: str
    reason: str


@dataclass(frozen=True, slots=True)
class NotLaunched:
    """The start failed. `refused` means that it failed before the launch."""

    id: str
    reason: str
    refused: bool
    is_delayed: bool = False  # see `StartDelayed`


@dataclass(frozen=True, slots=True)
class LaunchAdvanced:
    """A start that takes long has made progress, so a reload keeps waiting for it."""

    id: str


@dataclass(frozen=True, slots=True)
class LaunchInterrupted:
    """An earlier master exited or re-executed during this start. That is no fault of the container."""

    id: str


@dataclass(frozen=True, slots=True)
class ProcessChanged:
    """With `restart-process-only`: the main process exited or was replaced. `main_pid` is the current one."""

    id: str
    life: Life
    main_pid: int | None


@dataclass(frozen=True, slots=True)
class Ended:
    """The init of the container is gone, and all its processes with it."""

    id: str
    life: Life
    was_stopped: bool = False  # by a fence


@dataclass(frozen=True, slots=True)
class ServersExited:
    """The result of StopServers."""

    id: str


@dataclass(frozen=True, slots=True)
class Removed:
    """The files of an exited container have been removed."""

    id: str


@dataclass(frozen=True, slots=True)
class PortsOpened:
    """A starting container listens where its predecessor did."""

    id: str


@dataclass(frozen=True, slots=True)
class ProbeDone:
    """The result of RunProbe. `waited` means that the probe was skipped because too many were running."""

    id: str
    failure: str | None
    waited: bool = False
    cannot_run: bool = False  # its program is missing or not executable


@dataclass(frozen=True, slots=True)
class HookDone:
    """The result of RunHook."""

    id: str
    run: str
    failure: str | None


@dataclass(frozen=True, slots=True)
class Notified:
    """A process of the container wrote to its NOTIFY_SOCKET."""

    id: str
    notice: str


@dataclass(frozen=True, slots=True)
class InternalError:
    """An operation for this container raised an unexpected exception."""

    id: str
    reason: str


@dataclass(frozen=True, slots=True)
class Closed:
    """A retiring container of a paused service is to get no new connections, and this long for its last requests."""

    id: str
    finish_within_s: float


@dataclass(frozen=True, slots=True)
class Drained:
    """A retiring container gets no new connections, and has none that are worth waiting for."""

    id: str


@dataclass(frozen=True, slots=True)
class StopAll:
    """The master is shutting down."""


@dataclass(frozen=True, slots=True)
class Hold:
    """Suspend starts, because the master is about to re-execute."""


Event = (
    Found
    | Launched
    | LaunchDeferred
    | DatabaseFound
    | StoreAccepted
    | StoreRefused
    | NotLaunched
    | LaunchAdvanced
    | LaunchInterrupted
    | ProcessChanged
    | Ended
    | ServersExited
    | Removed
    | PortsOpened
    | ProbeDone
    | HookDone
    | Notified
    | InternalError
    | Closed
    | Drained
    | StopAll
    | Hold
)

# --- actions ----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Launch:
    """Start a container; write the record (state `starting`) before anything is made."""

    instance: Instance
    record: Record


@dataclass(frozen=True, slots=True)
class WriteRecord:
    record: Record


@dataclass(frozen=True, slots=True)
class WriteFinalExits:
    """Store which instances stay stopped, so that the next master does not run them again."""

    exits: Mapping[str, FinalExit]


@dataclass(frozen=True, slots=True)
class SendSignal:
    """Signal the main process through manor-init. With `or_kill`, kill it instead if it would discard the signal."""

    id: str
    number: int
    or_kill: bool = False


@dataclass(frozen=True, slots=True)
class StopServers:
    """Signal the servers in a container that keep their data in memory, and send ServersExited after their exit."""

    record: Record


@dataclass(frozen=True, slots=True)
class NoteKill:
    """Record that a container is killed before its server has saved to this volume."""

    record: Record
    volume: str


@dataclass(frozen=True, slots=True)
class Remove:
    """Remove an exited container's files, and its cgroup if `retired`; then send Removed."""

    record: Record
    retired: bool


@dataclass(frozen=True, slots=True)
class RunProbe:
    instance: Instance
    record: Record
    probe: ResolvedProbe
    is_health: bool


@dataclass(frozen=True, slots=True)
class RunHook:
    """Run a hook, unless the container has had a run of this name. Send HookDone in either case."""

    record: Record
    run: str
    hook: Hook


@dataclass(frozen=True, slots=True)
class Log:
    """A line for the master's log."""

    level: Literal["error", "warn", "info"]
    text: str


@dataclass(frozen=True, slots=True)
class WriteOutput:
    """Add a marker line to the instance's log."""

    record: Record
    text: str


@dataclass(frozen=True, slots=True)
class Count:
    """Increment a counter metric of an entry."""

    entry: str
    counter: Literal["starts", "deaths", "failures", "crashes", "unhealthy", "oom_kills"]
    by: int = 1


Action = (
    Launch
    | WriteRecord
    | WriteFinalExits
    | SendSignal
    | StopServers
    | NoteKill
    | Remove
    | RunProbe
    | RunHook
    | Log
    | WriteOutput
    | Count
)
Actions = list[Action]
