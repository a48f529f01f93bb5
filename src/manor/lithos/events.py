"""What the supervisor is told (events), and what it asks for (actions)."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from manor.lithos.formats.state import Life, Record
from manor.lithos.validation.results import Instance, ResolvedProbe

# --- events. `id` is that of a container; what is told of one that is gone by now changes nothing ---------------------


@dataclass(frozen=True, slots=True)
class Found:
    """A container of an earlier master. If it has ended since, `Ended` follows like any other.

    heard: somebody has listened to its notifications all the time.
    """

    record: Record
    heard: bool = True


@dataclass(frozen=True, slots=True)
class Launched:
    """The container runs; record is the one of the Launch action, completed with pids."""

    record: Record


@dataclass(frozen=True, slots=True)
class NotLaunched:
    """Nothing of it runs. refused: nothing was even tried."""

    id: str
    reason: str
    refused: bool


@dataclass(frozen=True, slots=True)
class ProcessChanged:
    """With `restart-process-only`: its main process has ended, or another one runs; main_pid is the present one."""

    id: str
    life: Life
    main_pid: int | None


@dataclass(frozen=True, slots=True)
class Ended:
    """The init of the container is gone, and all its processes with it."""

    id: str
    life: Life


@dataclass(frozen=True, slots=True)
class Removed:
    """Nothing of an ended container is left."""

    id: str


@dataclass(frozen=True, slots=True)
class ProbeDone:
    """The answer to RunProbe. failure: what went wrong; waited: it had no turn, which says nothing."""

    id: str
    failure: str | None
    waited: bool = False


@dataclass(frozen=True, slots=True)
class Notified:
    """A process of the container wrote to its NOTIFY_SOCKET."""

    id: str
    notice: str


@dataclass(frozen=True, slots=True)
class InternalError:
    """Something done for this container has failed that should not."""

    id: str
    reason: str


@dataclass(frozen=True, slots=True)
class StopAll:
    """The master is asked to end."""


@dataclass(frozen=True, slots=True)
class Hold:
    """No more starts: the master is about to execute itself."""


Event = (
    Found
    | Launched
    | NotLaunched
    | ProcessChanged
    | Ended
    | Removed
    | ProbeDone
    | Notified
    | InternalError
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
class SendSignal:
    """To the init of the container, which passes it on."""

    id: str
    number: int


@dataclass(frozen=True, slots=True)
class Remove:
    """Remove what an ended container has left, its control group too if it is retired; then say Removed."""

    record: Record
    retired: bool


@dataclass(frozen=True, slots=True)
class RunProbe:
    instance: Instance
    record: Record
    probe: ResolvedProbe
    is_health: bool


@dataclass(frozen=True, slots=True)
class Log:
    """A line for the master's log."""

    level: Literal["error", "warn", "info"]
    text: str


@dataclass(frozen=True, slots=True)
class WriteOutput:
    """A line beside the output of the processes."""

    record: Record
    text: str


@dataclass(frozen=True, slots=True)
class Count:
    """More `starts`, `deaths`, `failures` or `unhealthy` of an entry."""

    entry: str
    counter: Literal["starts", "deaths", "failures", "unhealthy", "oom_kills"]
    by: int = 1


Action = Launch | WriteRecord | SendSignal | Remove | RunProbe | Log | WriteOutput | Count
