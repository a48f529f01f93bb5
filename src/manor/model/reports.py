"""The format of node reports, and the leader's table of them. An invalid report affects only its sender.

The leader keeps only the fields that it knows, so a field's presence shows that both the node and its leader support
it.
"""

from collections.abc import Callable, Mapping
from typing import Any, Final

import msgspec
from msgspec.structs import asdict, replace

from manor.config.errors import ManorError
from manor.model.backup_status import BackupReport
from manor.model.data_observation import DataObservation
from manor.model.ingress.status import IngressStatus
from manor.model.network.expected_ports import ListeningPorts
from manor.model.network.status import NetworkStatus
from manor.model.protocol import PROTOCOL, UNSTATED_PROTOCOL
from manor.model.protocol_1 import ReportFields
from manor.model.volumes.operation import Progress
from manor.model.volumes.replication import StorageReport
from manor.model.volumes.stores import Store
from manor.model.volumes.unsaved import KilledServer
from manor.model.writable_layers import LayerUsage

REPORT_BYTES_MAX: Final = 256 * 1024
CONTAINER_FORMAT: Final = 5  # docs/internals/formats.md says what each has added
ENDED: Final = ("done", "failed", "unknown")  # the statuses of a job that no longer runs
ARCHITECTURE_FACT: Final = "cpu_architecture"  # a key of `machine`
_FAILED_STARTS_MAX: Final = 3

Label = str | int | float | bool | None


class BadReport(ManorError):
    """A node report is malformed, or signed by another node."""


class RoleReport(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    ok: bool
    deployment: str
    at: int
    error: str | None = None


class Sandbox(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    images: dict[str, str | None] = {}  # name -> id of its manifest, where it has one
    incoming: dict[str, float] = {}
    volumes: list[str] | None = None  # named volumes stored on the node; None: unknown
    free_gib: int = 0  # on the file system of the volumes
    fences: dict[str, int] = {}  # volume -> the last generation that may not be used here
    written_copies: list[str] = []  # volumes whose copy here was written to after it had become stale


class Instance(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    state: str
    since: int
    restarts: int = 0
    image: str = ""
    address: str | None = None
    overlay_address: str | None = None
    listening: bool = False
    error: str | None = None
    exit_status: int | None = None  # of its last exit; 128 + N after signal N
    hostname: str | msgspec.UnsetType = msgspec.UNSET  # of one with an `overlay_address`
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

    @property
    def cannot_start(self) -> bool:
        """Whether nothing should wait for it to start. Its node keeps trying all the same."""
        return self.state == "broken" or (self.failed_starts or 0) >= _FAILED_STARTS_MAX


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


class NodeReport(ReportFields, msgspec.Struct, frozen=True, kw_only=True):
    """A node's report. Unknown fields are hidden from the scheduler.

    Exclude volatile fields, such as load, from both comparisons: `_essence` below, or each report triggers a round;
    and the one in `render/node_report.py`, or a report is sent every second.
    """

    id: str
    hostname: str
    version: str = ""
    protocol: int = UNSTATED_PROTOCOL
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
    container_format: int = 1  # the newest CONTAINER_FORMAT that its lithos reads
    routes_generation: int = 0  # of the service map that its lithos has applied
    ingress: IngressStatus | None = None
    # These three are None while lithos does not run. Images are the service map's `upcoming_images`, and the
    # observations are by sandbox.
    network: NetworkStatus | None = None
    prepared_images: list[str] | None = None
    data_observations: dict[str, DataObservation] | None = None
    backups: BackupReport | None = None
    volume_operations: dict[str, Progress] | None = None
    # The running jobs and one-off containers, by instance name.
    commands: dict[str, CommandContainer] | None = None
    # Images as SANDBOX/NAME, and background tasks.
    failed_deliveries: list[str] | None = None
    supervisor_stopped: bool = False  # lithos is installed, but does not run
    boot_id: str = ""
    reboot_pending: bool = False  # an update, such as of the kernel, is not in effect yet
    storage: StorageReport | None = None  # None: replicated storage is not enabled on it
    killed_servers: list[KilledServer] = []  # the last one of each volume
    layers: dict[str, LayerUsage] = {}  # by instance name, also of stopped ones
    abandoned_locks: list[str] = []  # see `host/volumes/abandoned_locks.py`

    def accepts_images(self, sandbox: str) -> bool:
        return self.default_sandbox or sandbox in self.sandboxes

    @property
    def labels(self) -> dict[str, str]:
        """The machine's labels, as placement rules compare them."""
        labels = self.machine.get("labels") or {}
        return {key: str(label).lower() if isinstance(label, bool) else str(label) for key, label in labels.items()}

    @property
    def capacity(self) -> dict[str, float]:
        return {resource: float(amount) for resource, amount in (self.machine.get("capacity") or {}).items()}

    @property
    def architecture(self) -> str:
        """The CPU architecture, as images name it."""
        return str(self.machine.get(ARCHITECTURE_FACT) or "")


class InputReport(NodeReport, frozen=True, kw_only=True):
    """A report as the leader keeps it and passes it to the scheduler, with its times on the leader's clock.

    A leader writes every field. So one that is missing, as in a simulation, does not mean that the node is old.
    """

    id: str = ""
    hostname: str = ""
    at: int = 0
    protocol: int = PROTOCOL
    container_format: int = CONTAINER_FORMAT


def machine_problem(machine: Mapping[str, Any]) -> str | None:
    """Return an error if these machine facts are invalid, else None."""
    try:
        msgspec.convert(machine, MachineFacts)
    except msgspec.ValidationError as error:
        return str(error)
    return None


class Reports:
    """The last good report of each node, by its id."""

    def __init__(self) -> None:
        self.latest: dict[str, InputReport] = {}
        self.revision = 0  # counts changes other than that of `schedule`
        self.urgent_revision = 0  # likewise, but without those of `sandboxes` and `roles`, which others soon follow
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
        moved = _move_times(InputReport(**asdict(report)), now_ms - report.at)
        before = self.latest.get(report.id)
        self.latest[report.id] = moved
        old, new = before and _essence(before), _essence(moved)
        if before is not None and old == new:
            return before.schedule != report.schedule
        self.revision += 1
        self.urgent_revision += old is None or replace(old, sandboxes=new.sandboxes, roles=new.roles) != new
        for listener in self.listeners:
            listener()
        return True

    def move_times(self, by_ms: int) -> None:
        """Follow a step of our clock."""
        self.latest = {id: _move_times(report, by_ms) for id, report in self.latest.items()}

    def doubt_readiness(self, id: str) -> None:
        """Stop counting a dead node's instances as ready. They may still run, but it may also return from a boot."""
        if (report := self.latest.get(id)) is None or not report.instances:
            return
        instances = {
            name: replace(instance, state="starting") if instance.state == "ready" else instance
            for name, instance in report.instances.items()
        }
        self.latest[id] = replace(report, instances=instances)
        self.revision += 1
        self.urgent_revision += 1

    def forget_others(self, own_id: str) -> None:
        """Drop other nodes' reports when the leadership ends."""
        self.latest = {id: report for id, report in self.latest.items() if id == own_id}


def _move_times(report: InputReport, by_ms: int) -> InputReport:
    instances = report.instances and {
        name: replace(instance, since=instance.since + by_ms) for name, instance in report.instances.items()
    }
    commands = report.commands and {
        name: replace(command, since=command.since + by_ms) for name, command in report.commands.items()
    }
    roles = {name: replace(role, at=role.at + by_ms) for name, role in report.roles.items()}
    jobs = {
        id: replace(job, started=job.started + by_ms, ended=None if job.ended is None else job.ended + by_ms)
        for id, job in report.jobs.items()
    }
    return replace(report, at=report.at + by_ms, instances=instances, commands=commands, roles=roles, jobs=jobs)


def _essence(report: InputReport) -> InputReport:
    """Return the report without `schedule`, `layers` and times, for comparison.

    Times differ a little with the delay of each message.
    """
    instances = report.instances and {name: replace(instance, since=0) for name, instance in report.instances.items()}
    commands = dict.fromkeys(report.commands or (), CommandContainer(since=0))
    roles = {name: replace(role, at=0) for name, role in report.roles.items()}
    jobs = {id: Job(status=job.status) for id, job in report.jobs.items()}
    return replace(
        report, at=0, schedule=None, layers={}, instances=instances, commands=commands, roles=roles, jobs=jobs
    )
