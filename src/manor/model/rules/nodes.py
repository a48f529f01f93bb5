"""The nodes as one round sees them: state, mode, labels, capacity, images and instances."""

from __future__ import annotations

import fnmatch
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

import msgspec

from manor.model.backup_status import BackupReport
from manor.model.data_observation import DataObservation
from manor.model.declaration import Declaration, PortRange, holds
from manor.model.ingress.status import IngressStatus
from manor.model.protocol import PROTOCOL
from manor.model.reports import (
    CONTAINER_FORMAT,
    CommandContainer,
    InputReport,
    Instance,
    Job,
    RoleReport,
    Sandbox,
)
from manor.model.role_state import Mode
from manor.model.schedule import ENTRY_SUFFIX
from manor.model.volumes.operation import Progress
from manor.model.volumes.pin import ContinuousBackup, OffSiteBackup
from manor.model.volumes.replication import StorageReport
from manor.model.writable_layers import LayerUsage

if TYPE_CHECKING:
    from manor.model.round_input import InputNode

READY = "ready"
COMPLETED = "completed"  # it has exited with 0 and stays stopped

_NO_REPORT = InputReport(instances={})
_NO_BACKUPS = BackupReport()
_NO_INGRESS = IngressStatus()
_NO_SANDBOX = Sandbox()


class Node(msgspec.Struct, frozen=True):
    """One node as this round sees it."""

    host: str
    state: str  # alive, unmanaged, suspect, dead
    mode: str  # active, drain, maintenance
    leaves_at_once: bool  # its drain has a deadline that has passed
    reported: bool  # without a report its labels, images and instances are not known, not empty
    labels: dict[str, str]
    capacity: Mapping[str, float]  # excludes reserved amounts; unlisted resources are unlimited
    reserved_ports: tuple[PortRange, ...]
    sandboxes: Mapping[str, Sandbox]
    instances: Mapping[str, Instance] | None  # by `SANDBOX/PROCESS.N`; None: there is no lithos
    jobs: Mapping[str, Job]
    roles: Mapping[str, RoleReport]  # how their configuration was applied
    schedule: str | None = None  # hash of the schedule it has stored
    protocol: int = PROTOCOL
    id: str = ""  # of the machine
    boot_id: str = ""
    former_ids: tuple[str, ...] = ()  # dead members with the same host name, as after a reinstall
    container_format: int = CONTAINER_FORMAT  # the newest that its lithos reads
    architecture: str = ""  # empty if it reports none
    prepared_images: Sequence[str] | None = None  # `SANDBOX/IMAGE`; None if its lithos prepares none
    off_site_backups: Mapping[str, OffSiteBackup] = {}  # the newest of each volume
    repository_since: int = 0  # earlier off-site backups went to another repository
    volume_operations: Mapping[str, Progress] = {}  # by id
    ingress: IngressStatus = _NO_INGRESS
    reported_ts: int = 0  # by the leader's clock
    storage: StorageReport | None = None
    commands: Mapping[str, CommandContainer] = {}  # by instance name
    supervisor_stopped: bool = False  # so it starts no container
    abandoned_locks: Sequence[str] = ()  # by id
    continuous_backups: Mapping[str, ContinuousBackup] = {}  # by volume
    is_repository_local: bool = False
    data_observations: Mapping[str, DataObservation] | None = None  # by sandbox; None if it makes none
    voided_backups: Mapping[str, int] = {}  # see `BackupReport`
    layers: Mapping[str, LayerUsage] = {}

    @property
    def can_attach(self) -> bool:
        """Return whether it may be given a replicated volume."""
        return self.storage is not None and self.storage.is_running

    def runs_command(self, sandbox: str | None, service: str) -> bool:
        """Return whether it has a job or a one-off container of a daemon or command."""
        entry = re.escape(f"{sandbox}/cmd.{service}")
        return any(re.fullmatch(rf"{entry}({ENTRY_SUFFIX})?\.[0-9]+", name) for name in self.commands)

    @property
    def names(self) -> tuple[str, ...]:
        """Return everything by which the membership knows it."""
        return tuple(filter(None, (self.host, self.id, *self.former_ids)))

    def unmet(self, expressions: Iterable[str]) -> str | None:
        """Return the first condition that does not hold."""
        for expression in expressions:
            if not holds(expression, self.host, self.labels):
                return expression
        return None

    def can_run(self, architecture: str | None) -> bool:
        """Return whether it can run an image of this architecture. True if either is unknown."""
        return not (architecture and self.architecture) or architecture == self.architecture

    def has_image(self, sandbox: str | None, image: str) -> bool:
        """Return whether the node has an image. Without lithos, or in a role that does not use it, none is needed."""
        if sandbox is None or self.instances is None:
            return self.reported
        return image in self.sandboxes.get(sandbox, _NO_SANDBOX).images

    def sandbox(self, name: str | None) -> Sandbox:
        """Return what the node reports of a sandbox, which may be nothing."""
        return self.sandboxes.get(name or "", _NO_SANDBOX)


def resolve_nodes(
    declaration: Declaration, nodes: Mapping[str, InputNode], modes: Mapping[str, Mode], now: int
) -> dict[str, Node]:
    """Return the input's `nodes`, with the declaration's facts laid over the nodes' own; by host name, in order."""
    result = {}
    for host, node in sorted(nodes.items()):
        report = node.report or _NO_REPORT
        backups = report.backups or _NO_BACKUPS
        labels = report.labels
        capacity = report.capacity
        reserved_ports: tuple[PortRange, ...] = ()
        reserved: dict[str, float] = {}
        for pattern, facts in declaration.nodes.items():
            if fnmatch.fnmatchcase(host, pattern):
                labels |= facts.labels
                capacity |= amounts(facts.capacity.cpu, facts.capacity.memory)
                reserved |= amounts(facts.reserved.cpu, facts.reserved.memory)
                reserved_ports = facts.reserved.ports or reserved_ports
        if report.storage is not None:
            reserved["memory"] = reserved.get("memory", 0.0) + report.storage.reserved_memory
        mode = modes.get(host)
        result[host] = Node(
            host=host,
            state=node.state,
            mode=mode.mode if mode is not None else "active",
            leaves_at_once=mode is not None and mode.mode == "drain" and (mode.until_ts or now + 1) <= now,
            reported=node.report is not None,
            labels=labels,
            capacity={key: amount - reserved.get(key, 0.0) for key, amount in capacity.items()},
            reserved_ports=reserved_ports,
            sandboxes=report.sandboxes,
            instances=report.instances,
            jobs=report.jobs,
            roles=report.roles,
            schedule=report.schedule,
            protocol=report.protocol,
            id=node.id,
            boot_id=report.boot_id,
            former_ids=tuple(node.former_ids or ()),
            container_format=report.container_format,
            architecture=report.architecture,
            prepared_images=report.prepared_images,
            data_observations=report.data_observations,
            off_site_backups=backups.newest,
            repository_since=backups.repository_since,
            voided_backups=backups.voided,
            continuous_backups=backups.continuous,
            is_repository_local=backups.is_repository_local,
            ingress=report.ingress or _NO_INGRESS,
            volume_operations=report.volume_operations or {},
            supervisor_stopped=report.supervisor_stopped,
            abandoned_locks=report.abandoned_locks or (),
            reported_ts=report.at,
            storage=report.storage,
            commands=report.commands or {},
            layers=report.layers,
        )
    return result


def amounts(cpu: float | None, memory: int | None) -> dict[str, float]:
    given = {"cpu": cpu, "memory": memory}
    return {key: float(amount) for key, amount in given.items() if amount}
