"""What runs, written down: a record and a `life` for each container, and status.json for everybody who asks.

Times in records and lives are seconds of CLOCK_BOOTTIME, which goes on over exec and means something only together with
`boot_id`; in status.json they are ms since 1970.
"""

from __future__ import annotations

import signal
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Literal

import msgspec

from manor.kernel.files import write_whole
from manor.lithos.errors import RecordError
from manor.lithos.formats.field_types import InstanceName
from manor.lithos.formats.processes import entry_of_instance

# --- records ----------------------------------------------------------------------------------------------------------

RECORD_VERSION: Final = 1
RECORD_BYTES_MAX: Final = 2**20


class Record(msgspec.Struct, frozen=True, kw_only=True):
    """RUNTIME_DIR/containers/ID.json: what a master must know about one container to adopt it after its own death.

    Written before anything else of the container exists, removed last. Holds no secrets.

    Attributes:
        restart_min: no successor starts before.
        starts, ends: of its main process, as far as they are counted; several with `restart-process-only`.
        process_started_at: the present main process.
        stop_reason: why it is stopped, if that is a failure.
        ports: addresses of shared sockets -> descriptor inside.
        unknown: fields of newer versions.
    """

    version: int = RECORD_VERSION
    name: str
    owner: Literal["master", "cmd"]
    config: str
    id: str
    image: str = ""
    boot_id: str
    state: Literal["starting", "running", "stopping", "ended"]
    owner_pid: int | None = None
    owner_start_time: int | None = None
    init_pid: int | None = None
    init_start_time: int | None = None
    main_pid: int | None = None
    started_at: float = 0.0
    process_started_at: float = 0.0
    restart_min: float = 0.0
    ready_at: float | None = None
    starts: int = 1
    ends: int = 0
    restart_process_only: bool = False
    normal_exit_codes: tuple[int, ...] = ()
    term_at: float | None = None
    term_sent_at: float | None = None
    kill_at: float | None = None
    kill_timeout: float = 5.0
    pre_stop_delay: float = 0.0
    stop_signal: str = "TERM"
    stop_reason: str | None = None
    ports: dict[str, int] = {}
    address: str | None = None
    link_group: int | None = None  # with `network: routed`: identifies its sandbox to nftables
    cgroup: str = ""
    output: str | None = None
    oom_count: int | None = None
    sandbox_settings: dict[str, str] = {}
    unknown: dict[str, Any] = {}


_TYPES: Final = {field.name: field.type for field in msgspec.structs.fields(Record)}
_KNOWN: Final = frozenset(_TYPES) - {"unknown"}


def encode_record(record: Record) -> bytes:
    known = msgspec.to_builtins(record)
    return msgspec.json.encode({**known.pop("unknown"), **known})


def decode_record(text: bytes, file: Path) -> Record:
    """Another version is read too, as far as pid, name and config can be had from it."""
    try:
        document = msgspec.json.decode(text)
        if not isinstance(document, Mapping):
            raise msgspec.ValidationError("not a mapping")
        unknown = {key: value for key, value in document.items() if key not in _KNOWN}
        known = {key: value for key, value in document.items() if key in _KNOWN}
        if known.get("version") != RECORD_VERSION:
            known = {key: value for key, value in known.items() if _is_usable(key, value)}
        record = msgspec.convert({**known, "unknown": unknown}, Record)
        InstanceName.parse(record.name)
        entry_of_instance(record.config)
        return record
    except (msgspec.MsgspecError, ValueError) as error:
        raise RecordError(f"{file}:1:1: not a record: {error}; what runs of it is ended") from error


def _is_usable(name: str, value: object) -> bool:
    """Does a field of another version hold what this program expects there?"""
    try:
        msgspec.convert(value, _TYPES[name])
    except msgspec.ValidationError:
        return False
    return True


class RecordStore:
    """The directory of records: whole files or none, whoever writes or dies meanwhile."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def path(self, container_id: str) -> Path:
        return self._directory / f"{container_id}.json"

    def write(self, record: Record) -> None:
        """Not synced to disk: after a crash of the machine no container of the record lives either."""
        write_whole(self.path(record.id), encode_record(record))

    def remove(self, container_id: str) -> None:
        self.path(container_id).unlink(missing_ok=True)

    def read_all(self) -> tuple[list[Record], list[RecordError]]:
        """Every record in order of id, and one error for each file that is none."""
        records: list[Record] = []
        errors: list[RecordError] = []
        for path in sorted(self._directory.glob("*.json")):
            if path.name.startswith("."):
                continue
            try:
                with open(path, "rb") as file:  # at most so much that what is longer is no JSON any more
                    records.append(decode_record(file.read(RECORD_BYTES_MAX), path))
            except FileNotFoundError:
                continue  # a lithos_cmd ended just now
            except RecordError as error:
                errors.append(error)
        return records, errors


# --- how a main process fares, as its init notes it -------------------------------------------------------------------

LIFE_BYTES_MAX: Final = 200


@dataclass(frozen=True, slots=True)
class Ending:
    """How a process ended: exactly one of code and signal."""

    code: int | None = None
    signal: int | None = None
    core_dumped: bool = False
    out_of_memory: bool = False

    def __str__(self) -> str:
        cause = " (out of memory)" if self.out_of_memory else ""
        if self.signal is None:
            return f"exited with code {self.code}{cause}"
        dumped = " (core dumped)" if self.core_dumped else ""
        return f"killed by signal {_signal_name(self.signal)}[{self.signal}]{dumped}{cause}"


def _signal_name(number: int) -> str:
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"SIGRTMIN+{number - signal.SIGRTMIN}" if number > signal.SIGRTMIN else f"SIG{number}"


@dataclass(frozen=True, slots=True)
class Life:
    """Numbers of starts and ends so far; ending is of the last process, None while it runs. at: of the last of them."""

    starts: int
    ends: int
    ending: Ending | None
    at: float
    oom_count: int | None = None  # the OOM counter of its cgroup


def read_life(path: Path) -> Life | None:
    """None when the container has never got so far that its init could note anything."""
    try:
        with open(path, "rb") as file:
            words = file.read(LIFE_BYTES_MAX).decode(errors="replace").split()
        starts, ends, how, at = words
        return Life(int(starts), int(ends), parse_ending(how), int(at) / 1000)
    except (FileNotFoundError, ValueError):
        return None


def parse_ending(how: str) -> Ending | None:
    """`exit:7`, `signal:9`, `signal:11+core`; `-` is no end yet."""
    kind, _, number = how.partition(":")
    match kind:
        case "exit":
            return Ending(code=int(number))
        case "signal":
            return Ending(signal=int(number.removesuffix("+core")), core_dumped=number.endswith("+core"))
        case _:
            return None


def finished(life: Life | None, now: float) -> Life:
    """The life of a container whose init is gone. An end that was not noted was KILL: nothing else ends an init."""
    if life is None:
        return Life(1, 1, Ending(signal=signal.SIGKILL), now)
    return Life(life.starts, life.starts, life.ending or Ending(signal=signal.SIGKILL), life.at if life.ending else now)


# --- status.json ------------------------------------------------------------------------------------------------------

STATUS_VERSION: Final = 1
STATUS_BYTES_MAX: Final = 64 * 2**20  # 100,000 instances are below

InstanceState = Literal["starting", "ready", "unhealthy", "stopping", "waiting", "broken"]


class InstanceStatus(msgspec.Struct, frozen=True, kw_only=True):
    """One instance. Fields are only added while the file's version is 1.

    Attributes:
        since: of this state.
        ports: port on the host -> descriptor in the process. address: the one all of them are bound to, if not all.
        output: its file, None with `output-to: journal`.
        error: the last reason for `waiting`, `broken` or a restart.
        next_start: while `waiting` for `restart-timeout`.
    """

    name: str
    image: str
    config: str
    state: InstanceState
    since: int
    pid: int | None = None
    restarts: int = 0
    ports: dict[str, int] = {}
    address: str | None = None
    output: str | None = None
    error: str | None = None
    next_start: int | None = None
    oom_kills: int = 0
    pending: str | None = None


class MasterStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The whole file; instances by name."""

    version: int = STATUS_VERSION
    written: int
    boot_id: str
    master: int
    instances: tuple[InstanceStatus, ...]


def read_status(path: Path) -> MasterStatus | None:
    """The last published status, or None when no master has published one. Raises ValueError on anything else."""
    try:
        with open(path, "rb") as file:
            text = file.read(STATUS_BYTES_MAX + 1)
    except FileNotFoundError:
        return None
    if len(text) > STATUS_BYTES_MAX:
        raise ValueError(f"{path}: larger than {STATUS_BYTES_MAX} bytes")
    try:
        status = msgspec.json.decode(text, type=MasterStatus)
    except msgspec.MsgspecError as error:
        raise ValueError(f"{path}: {error}") from error
    if status.version != STATUS_VERSION:
        raise ValueError(f"{path}: version {status.version}; this program reads version {STATUS_VERSION}")
    return status
