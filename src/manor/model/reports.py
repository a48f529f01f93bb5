"""The format of node reports, and the leader's table of them. An invalid report affects only its sender."""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec

from manor.config.errors import ManorError
from manor.model.backup_status import BackupReport
from manor.model.data_observation import DataObservation
from manor.model.ingress.status import IngressStatus
from manor.model.network.expected_ports import ListeningPorts
from manor.model.network.status import NetworkStatus
from manor.volumes.operation import Progress
from manor.volumes.replication import StorageReport
from manor.volumes.stores import Store
from manor.volumes.unsaved import KilledServer

REPORT_BYTES_MAX: Final = 256 * 1024
CONTAINER_FORMAT: Final = 4  # docs/internals/formats.md says what each has added
INGRESS_FORMAT: Final = 3  # 2 has routes in the long form, and 3 their `compress`
STATE_FORMAT: Final = 2  # of the `roles.yaml` scheduler; 2 keeps unchanged daemons running across updates
ENDED: Final = ("done", "failed", "unknown")  # the statuses of a job that no longer runs
_FAILED_STARTS_MAX: Final = 3

Label = str | int | float | bool | None


class BadReport(ManorError):
    """A node report is malformed, or signed by another node."""


class RoleReport(msgspec.Struct, frozen=True, kw_only=True):
    ok: bool
    deployment: str
    at: int
    error: str | None = None


class Sandbox(msgspec.Struct, frozen=True, kw_only=True):
    images: dict[str, str | None] = {}  # name -> id of its manifest, where it has one
    incoming: dict[str, float] = {}
    volumes: list[str] | None = None  # named volumes stored on the node; None: unknown
    free_gib: int = 0  # on the file system of the volumes
    fences: dict[str, int] = {}  # volume -> the last generation that may not be used here
    written_copies: list[str] = []  # volumes whose copy here was written to after it had become stale


class Instance(msgspec.Struct, frozen=True, kw_only=True):
    state: str
    since: int
    restarts: int = 0
    image: str = ""
    address: str | None = None
    overlay_address: str | None = None
    listening: bool = False
    error: str | None = None
    exit_status: int | None = None  # of its last exit; 128 + N after signal N
    check_cannot_run: bool | msgspec.UnsetType = msgspec.UNSET  # so it will never be ready
    check_failed: bool | msgspec.UnsetType = msgspec.UNSET  # it is starting, and Docker would call it unhealthy
    writes_to_host: bool | msgspec.UnsetType = msgspec.UNSET  # to a path that is no named volume
    hook_failed: bool | msgspec.UnsetType = msgspec.UNSET  # one of `post-start`
    database: str | msgspec.UnsetType = msgspec.UNSET  # the volume on which it runs a database server, or waits to
    drained: bool | msgspec.UnsetType = msgspec.UNSET  # it has been sent its stop signal
    open_ports: ListeningPorts | msgspec.UnsetType = msgspec.UNSET
    start_ms: int | msgspec.UnsetType = msgspec.UNSET  # how long one with `open_ports` took to become ready
    passed_first_check: bool | msgspec.UnsetType = msgspec.UNSET  # so it may have needed much less than that
    crashed_after_ms: int | msgspec.UnsetType = msgspec.UNSET  # its longest run that ended in a crash
    crash_loop: bool | msgspec.UnsetType = msgspec.UNSET  # whatever `state` is at this moment
    failed_starts: int | msgspec.UnsetType = msgspec.UNSET  # in a row, before its program ran
    stores: tuple[Store, ...] | msgspec.UnsetType = msgspec.UNSET  # that its database servers use
    starts_empty: bool | msgspec.UnsetType = msgspec.UNSET  # beside its data, so lithos has stopped it
    awaits_schedule: bool | msgspec.UnsetType = msgspec.UNSET  # the first after its node's boot
    unsaved: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET  # it is not killed while these volumes lack its data


def cannot_start(state: str, failed_starts: int | msgspec.UnsetType | None) -> bool:
    """Return whether nothing should wait for a reported instance to start. Its node keeps trying all the same."""
    return state == "broken" or (failed_starts or 0) >= _FAILED_STARTS_MAX


class Job(msgspec.Struct, frozen=True, kw_only=True):
    status: str
    exit: int | None = None
    last_line: str = ""
    started: int = 0
    ended: int | None = None


class CommandContainer(msgspec.Struct, frozen=True, kw_only=True):
    """The container of a job or of `manor run`."""

    since: int
    label: str | None = None
    job: str | None = None


class MachineFacts(msgspec.Struct, frozen=True, kw_only=True):
    """The validated fields of the files in `machine/`. A node may report more."""

    labels: dict[str, Label] = {}
    capacity: dict[str, float] = {}


class NodeReport(msgspec.Struct, frozen=True, kw_only=True):
    """A node's report. Unknown fields are hidden from the scheduler.

    Exclude volatile fields, such as load, from both comparisons: `_essence` below, or each report triggers a round;
    and the one in `render/node_report.py`, or a report is sent every second.
    """

    id: str
    hostname: str
    version: str = ""
    at: int
    schedule: str | None = None
    roles: dict[str, RoleReport] = {}
    orphaned_roles: list[str] = []
    errors: dict[str, str] = {}
    machine: dict[str, Any] = {}
    sandboxes: dict[str, Sandbox] = {}
    instances: dict[str, Instance] | None = None  # None: there is no lithos
    jobs: dict[str, Job] = {}
    default_sandbox: bool = False  # it accepts images for roles that have no sandbox file
    state_format: int = 1  # the newest STATE_FORMAT that the node would understand as leader
    container_format: int = 1  # the newest CONTAINER_FORMAT that its lithos reads
    routes_generation: int = 0  # of the service map that its lithos has applied
    ingress_format: int = 1  # the newest INGRESS_FORMAT that it serves
    ingress: IngressStatus | None = None  # None: the node is too old
    network: NetworkStatus | None = None  # likewise, or its lithos does not run
    prepared_images: list[str] | None = None  # of the service map's `upcoming_images`; None: its lithos is too old
    data_observations: dict[str, DataObservation] | None = None  # by sandbox; None: likewise
    backups: BackupReport | None = None  # None: the node is too old
    volume_operations: dict[str, Progress] | None = None  # likewise, or it cannot run them
    commands: dict[str, CommandContainer] | None = None  # by instance name; None: the node is too old
    features: list[str] | None = None  # read it with `has_feature`; None: the node or its leader is too old
    failed_deliveries: list[str] | None = None  # images as SANDBOX/NAME, and background tasks; None: likewise
    supervisor_stopped: bool = False  # lithos is installed, but does not run
    boot_id: str = ""
    reboot_pending: bool = False  # an update, such as of the kernel, is not in effect yet
    storage: StorageReport | None = None  # None: replicated storage is not enabled on it
    killed_servers: list[KilledServer] = []  # the last one of each volume
    abandoned_locks: list[str] = []  # see `volumes/abandoned_locks.py`

    def accepts_images(self, sandbox: str) -> bool:
        return self.default_sandbox or sandbox in self.sandboxes


def machine_problem(machine: Mapping[str, Any]) -> str | None:
    """Return an error if these machine facts are invalid, else None."""
    try:
        msgspec.convert(machine, MachineFacts)
    except msgspec.ValidationError as error:
        return str(error)
    return None


class Reports:
    """The last good report of each node, as plain data with its times on our clock."""

    def __init__(self) -> None:
        self.by_id: dict[str, dict[str, Any]] = {}
        self.revision = 0  # counts changes other than that of `schedule`
        self.listeners: set[Callable[[], None]] = set()  # called after each revision
        self.clock_offsets_ms: dict[str, int] = {}  # by id: how far the node's clock was ahead in its last report

    def accept(self, body: bytes, signer: str | None, now_ms: int) -> tuple[str, bool]:
        """Accept a report. Return the node's id and whether the report changed.

        Args:
            signer: the node whose signature the report bore, None where there is no cluster key.
        Raises:
            BadReport: it has not this shape, or speaks for another node.
        """
        try:
            report = msgspec.json.decode(body, type=NodeReport)
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise BadReport(f"node report of {signer or 'somebody'}: {error}") from error
        problem = machine_problem(report.machine)
        if problem is not None:
            raise BadReport(f"node report of {report.hostname}: machine: {problem}")
        if signer is not None and report.id != signer:
            raise BadReport(f"node report of {report.id} was signed by {signer}")
        return report.id, self.put(report, now_ms)

    def put(self, report: NodeReport, now_ms: int) -> bool:
        """Store a report and return whether it changed."""
        self.clock_offsets_ms[report.id] = report.at - now_ms
        document: dict[str, Any] = msgspec.to_builtins(report)
        _move_times(document, now_ms - report.at)
        before = self.by_id.get(report.id)
        self.by_id[report.id] = document
        if before is not None and _essence(before) == _essence(document):
            return bool(before["schedule"] != report.schedule)
        self.revision += 1
        for listener in self.listeners:
            listener()
        return True

    def move_times(self, by_ms: int) -> None:
        """Follow a step of our clock. The reports are replaced, because a round may be reading them."""
        self.by_id = copy.deepcopy(self.by_id)
        for report in self.by_id.values():
            _move_times(report, by_ms)

    def doubt_readiness(self, id: str) -> None:
        """Stop counting a dead node's instances as ready. They may still run, but it may also return from a boot."""
        if (report := self.by_id.get(id)) is None or not report["instances"]:
            return
        instances = {
            name: {**instance, "state": "starting"} if instance["state"] == "ready" else instance
            for name, instance in report["instances"].items()
        }
        self.by_id[id] = {**report, "instances": instances}
        self.revision += 1

    def forget_others(self, own_id: str) -> None:
        """Drop other nodes' reports when the leadership ends."""
        self.by_id = {id: report for id, report in self.by_id.items() if id == own_id}


def _move_times(report: dict[str, Any], by_ms: int) -> None:
    report["at"] += by_ms
    for container in (*(report["instances"] or {}).values(), *(report["commands"] or {}).values()):
        container["since"] += by_ms
    for role in report["roles"].values():
        role["at"] += by_ms
    for job in report["jobs"].values():
        job["started"] += by_ms
        job["ended"] = None if job["ended"] is None else job["ended"] + by_ms


def _essence(report: dict[str, Any]) -> Any:
    """Return the report without `schedule` and without times, for comparison.

    Times differ a little with the delay of each message.
    """
    instances = report["instances"]
    states = instances and {name: {**instance, "since": 0} for name, instance in instances.items()}
    jobs = {name: job["status"] for name, job in report["jobs"].items()}
    roles = {name: {**role, "at": 0} for name, role in report["roles"].items()}
    timeless = {"instances": states, "jobs": jobs, "roles": roles, "commands": sorted(report.get("commands") or ())}
    return {**report, "at": 0, "schedule": None, **timeless}
