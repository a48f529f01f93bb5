"""Runtime state files: a record and a `life` file per container, and the public status.json.

Records and `life` files use CLOCK_BOOTTIME seconds, valid only with `boot_id`. status.json uses Unix milliseconds.
"""

from __future__ import annotations

import signal
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, Literal

import msgspec

from manor.config.errors import ManorError
from manor.host.kernel.files import write_whole
from manor.host.lithos_files.container import ContainerConfig, Hook
from manor.host.lithos_files.field_types import InstanceName
from manor.host.lithos_files.processes import entry_of_instance
from manor.model.data_observation import DataObservation
from manor.model.network.expected_ports import ListeningPorts
from manor.model.network.status import NetworkStatus
from manor.model.volumes.stores import Store
from manor.model.writable_layers import LayerUsage

# --- records ----------------------------------------------------------------------------------------------------------

RECORD_VERSION: Final = 1
RECORD_BYTES_MAX: Final = 2**20


class RecordError(ManorError):
    """A container record cannot be parsed."""


class Drain(msgspec.Struct, frozen=True, kw_only=True):
    """When a service's instance began to retire, its declared TCP ports, and those that the ingress sends HTTP to."""

    since: float
    ports: tuple[int, ...] = ()
    request_ports: tuple[int, ...] = ()


class PendingHooks(msgspec.Struct, frozen=True, kw_only=True):
    """The hooks that a container has yet to run. Its config may be gone by the time that it stops."""

    post_start: tuple[Hook, ...] = ()
    pre_stop: tuple[Hook, ...] = ()
    pre_stop_timeout: float = 0.0
    is_stopping: bool = False  # `pre_stop` has begun
    runs: int = 0  # finished so far
    failure: str | None = None  # of the first of `post_start`
    retry_at: float = 0.0
    is_layer_kept: bool = False  # so what `post_start` has written outlasts a crash

    @classmethod
    def of(cls, config: ContainerConfig) -> PendingHooks:
        timeout_s = config.pre_stop_timeout if config.pre_stop else 0.0
        return cls(post_start=config.post_start, pre_stop=config.pre_stop, pre_stop_timeout=timeout_s)


class Record(msgspec.Struct, frozen=True, kw_only=True):
    """RUNTIME_DIR/containers/ID.json: what a new master needs to adopt a container.

    It is written before anything else of the container exists and removed last. It holds no secrets.

    Attributes:
        restart_min: the earliest start of a replacement.
        starts, ends: of the main process, as counted so far; above 1 only with `restart-process-only`.
        process_started_at: the start of the current main process.
        kill_if_unhandled: as in its container config.
        saving: the volumes of the servers that have had SIGTERM, and have yet to exit.
        spared_until: until then it is not killed while they run.
        stop_reason: the failure for which it is being stopped.
        ports: address of a shared socket -> descriptor inside.
        oom_count: the cgroup's OOM kill counter when the main process started.
        sandbox_settings: see `validation/sandbox_changes.py`.
        unknown: fields from newer releases, preserved on rewrite.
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
    job: str | None = None  # of `lithos_cmd --job`
    label: str | None = None  # of `lithos_cmd --name`
    database: str | None = None  # the volume on which its command starts a database server
    awaits_store: bool = False  # it is not ready until its database server has found the data
    scratch: bool = False  # a backup runs it on a copy of the volumes
    init_pid: int | None = None
    init_start_time: int | None = None
    main_pid: int | None = None
    started_at: float = 0.0
    process_started_at: float = 0.0
    restart_min: float = 0.0
    ready_at: float | None = None
    is_unprobed: bool = False  # it is known to have no readiness check, even if its config is gone
    unheard: bool = False  # it may have sent READY=1 while no master was running
    starts: int = 1
    ends: int = 0
    restart_process_only: bool = False
    normal_exit_codes: tuple[int, ...] = ()
    term_at: float | None = None
    drain: Drain | None = None  # it may get its stop signal before `term_at`
    closed_at: float | None = None  # since when it gets no new connections, because they wait for its successor
    term_sent_at: float | None = None
    kill_at: float | None = None
    saving: tuple[str, ...] = ()
    spared_until: float | None = None
    kill_timeout: float = 5.0
    pre_stop_delay: float = 0.0
    stop_signal: str = "TERM"
    kill_if_unhandled: bool = False
    stop_reason: str | None = None
    hooks: PendingHooks = PendingHooks()
    ports: dict[str, int] = {}
    address: str | None = None
    link_group: int | None = None  # with `network: routed`: identifies its access rights to nftables
    networks: tuple[str, ...] = ()
    internal: bool = False
    shared_network: str | None = None
    hostname: str | None = None  # of a routed container; None: the node's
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
    """Parse a record. From another format version, only the fields with the expected types are kept."""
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
        raise RecordError(f"{file}:1:1: not a record: {error}; its processes will be killed") from error


def _is_usable(name: str, value: object) -> bool:
    """Return whether a field written by another version has the expected type."""
    try:
        msgspec.convert(value, _TYPES[name])
    except msgspec.ValidationError:
        return False
    return True


class RecordStore:
    """The directory of container records. Writes are atomic."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def path(self, container_id: str) -> Path:
        return self._directory / f"{container_id}.json"

    def write(self, record: Record) -> None:
        """Write without fsync: no container survives a machine crash either."""
        write_whole(self.path(record.id), encode_record(record))

    def remove(self, container_id: str) -> None:
        self.path(container_id).unlink(missing_ok=True)

    def read_all(self, ids: str = "*") -> tuple[list[Record], list[RecordError]]:
        """Return the records whose ids match a glob, sorted by id, and an error for each corrupt file."""
        records: list[Record] = []
        errors: list[RecordError] = []
        for path in sorted(self._directory.glob(f"{ids}.json")):
            if path.name.startswith("."):
                continue
            try:
                with open(path, "rb") as file:  # a longer file is cut off and fails to parse
                    records.append(decode_record(file.read(RECORD_BYTES_MAX), path))
            except FileNotFoundError:
                continue  # a lithos_cmd ended just now
            except RecordError as error:
                errors.append(error)
        return records, errors


# --- the `life` file, in which manor-init records starts and exits ----------------------------------------------------

LIFE_BYTES_MAX: Final = 200


@dataclass(frozen=True, slots=True)
class Ending:
    """An exit status: exactly one of code and signal."""

    code: int | None = None
    signal: int | None = None
    core_dumped: bool = False
    out_of_memory: bool = False

    @property
    def is_crash(self) -> bool:
        """Return whether the process failed by itself, or ran out of memory. A shell reports signal N as 128 + N."""
        sent = (signal.SIGKILL, signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT)
        return self.out_of_memory or (self.code != 0 and (self.signal or (self.code or 0) - 128) not in sent)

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
    """Start and exit counts of a main process, its last exit (None while it runs), and the time of the last change."""

    starts: int
    ends: int
    ending: Ending | None
    at: float
    oom_count: int | None = None  # the OOM counter of its cgroup


def read_life(path: Path) -> Life | None:
    """Read a `life` file. Returns None if manor-init never wrote it."""
    try:
        with open(path, "rb") as file:
            words = file.read(LIFE_BYTES_MAX).decode(errors="replace").split()
        starts, ends, how, at = words
        return Life(int(starts), int(ends), parse_ending(how), int(at) / 1000)
    except (FileNotFoundError, ValueError):
        return None


def parse_ending(how: str) -> Ending | None:
    """Parse `exit:7`, `signal:9` or `signal:11+core`. Return None for `-`, which means no exit yet."""
    kind, _, number = how.partition(":")
    match kind:
        case "exit":
            return Ending(code=int(number))
        case "signal":
            return Ending(signal=int(number.removesuffix("+core")), core_dumped=number.endswith("+core"))
        case _:
            return None


def finished(life: Life | None, now: float) -> Life:
    """Complete the state of a container whose init is gone. An unrecorded exit can only have been SIGKILL."""
    if life is None:
        return Life(1, 1, Ending(signal=signal.SIGKILL), now)
    return Life(life.starts, life.starts, life.ending or Ending(signal=signal.SIGKILL), life.at if life.ending else now)


# --- status.json ------------------------------------------------------------------------------------------------------

STATUS_VERSION: Final = 1
STATUS_BYTES_MAX: Final = 64 * 2**20  # enough for 100,000 instances

InstanceState = Literal["starting", "ready", "unhealthy", "stopping", "waiting", "broken", "completed", "failed"]


class InstanceStatus(msgspec.Struct, frozen=True, kw_only=True):
    """One instance in status.json. Within version 1, fields are only added.

    Attributes:
        since: when it entered this state.
        ports: host port -> descriptor in the process.
        address: the address that all those ports are bound to, unless it is a wildcard.
        overlay_address: the address of a container with `networks`.
        listening: that container has opened a TCP port.
        output: its log file; None with `output-to: journal`.
        error: the last reason for `waiting`, `broken` or a restart.
        next_start: when `restart-timeout` ends, while `waiting`.
        oom_kills: how many of its exits the OOM killer caused.
        exit_status: that of its last exit; 128 + N after signal N.
        pending: a configuration change that the running container has not picked up.
        waits_for: what holds up its first start, such as a service in `depends-on`.
        awaits_schedule: present while that is the first schedule after a boot.
        hostname: present if a container with `networks` has its own.
        check_cannot_run: present while the program of its readiness check is missing or not executable.
        check_failed: present while it has not been ready yet, and Docker would call it unhealthy.
        passed_first_check: present if it became ready at its first regular check, so `start_ms` is an upper bound.
        writes_to_host: present if it has a `!Persistent` volume.
        hook_failed: present while the last attempt of a `post-start` hook has failed.
        database: the volume on which it runs a database server, or waits to; the mount point of a host path.
        drained: present once it has been sent its stop signal.
        open_ports: present while a container with `networks` and sockets of its own listens.
        start_ms: how long that container took to become ready.
        crashed_after_ms: present after a crash: the longest run that ended in one.
        stores: where its database servers were seen to keep their data.
        starts_empty: present while it is not started, because its server has started without its data.
        failed_starts: present while its starts fail before the program runs: how many did in a row.
        unsaved: present while it outlasts its grace period, because its server has not saved to these volumes.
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
    overlay_address: str | None = None
    listening: bool = False
    output: str | None = None
    error: str | None = None
    next_start: int | None = None
    oom_kills: int = 0
    exit_status: int | None = None
    pending: str | None = None
    waits_for: str | None = None
    awaits_schedule: bool | msgspec.UnsetType = msgspec.UNSET
    hostname: str | msgspec.UnsetType = msgspec.UNSET
    check_cannot_run: bool | msgspec.UnsetType = msgspec.UNSET
    writes_to_host: bool | msgspec.UnsetType = msgspec.UNSET
    hook_failed: bool | msgspec.UnsetType = msgspec.UNSET
    database: str | msgspec.UnsetType = msgspec.UNSET
    drained: bool | msgspec.UnsetType = msgspec.UNSET
    open_ports: ListeningPorts | msgspec.UnsetType = msgspec.UNSET
    start_ms: int | msgspec.UnsetType = msgspec.UNSET
    crashed_after_ms: int | msgspec.UnsetType = msgspec.UNSET
    failed_starts: int | msgspec.UnsetType = msgspec.UNSET
    stores: tuple[Store, ...] | msgspec.UnsetType = msgspec.UNSET
    starts_empty: bool | msgspec.UnsetType = msgspec.UNSET
    unsaved: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    check_failed: bool | msgspec.UnsetType = msgspec.UNSET
    passed_first_check: bool | msgspec.UnsetType = msgspec.UNSET


class MasterStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The whole file; instances by name."""

    version: int = STATUS_VERSION
    written: int
    boot_id: str
    master: int
    instances: tuple[InstanceStatus, ...]
    routes_generation: int = 0  # of the service map in force
    prepared_images: list[str] | None = None  # `SANDBOX/IMAGE`, of its `upcoming_images`
    network: NetworkStatus | None = None
    data_observations: dict[str, DataObservation] | None = None  # by sandbox, for its `data_requests`
    layers: dict[str, LayerUsage] = {}  # the kept writable layers, by the instance that has each or had it last


def read_status(path: Path) -> MasterStatus | None:
    """Return the last published status, or None when no master has published one.

    Raises ValueError on anything else.
    """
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
