"""The nodes as one round sees them: state, mode, labels, capacity, images and instances."""

from __future__ import annotations

import fnmatch
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Final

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

NO_IMAGE: Final = "image not there"  # the one exclusion from placement that is waited out

READY = "ready"
# A completed instance has exited with 0 and stays stopped.
COMPLETED = "completed"

_NO_REPORT = InputReport(instances={})
_NO_BACKUPS = BackupReport()
_NO_INGRESS = IngressStatus()
_NO_SANDBOX = Sandbox()


class Node(msgspec.Struct, frozen=True):
    """One node as this round sees it."""

    host: str
    # The state is `alive`, `unmanaged`, `suspect` or `dead`. The mode is `active`, `drain` or `maintenance`.
    state: str
    mode: str
    # A node leaves at once when the deadline of its drain has passed.
    leaves_at_once: bool
    # Without a report, the node's labels, images and instances are unknown rather than empty.
    reported: bool
    labels: dict[str, str]
    # The capacity excludes the reserved amounts. A resource that is not listed is unlimited.
    capacity: Mapping[str, float]
    reserved_ports: tuple[PortRange, ...]
    sandboxes: Mapping[str, Sandbox]
    # Instances are keyed by `SANDBOX/PROCESS.N`. The value is None if the node has no lithos.
    instances: Mapping[str, Instance] | None
    jobs: Mapping[str, Job]
    # This says how the configuration of each role was applied.
    roles: Mapping[str, RoleReport]
    # This is the hash of the schedule that the node has stored.
    schedule: str | None = None
    protocol: int = PROTOCOL
    # This is the machine id.
    id: str = ""
    boot_id: str = ""
    # These are dead members with the same host name, as after a reinstall.
    former_ids: tuple[str, ...] = ()
    # This is the newest format that the node's lithos reads.
    container_format: int = CONTAINER_FORMAT
    # The architecture is empty if the node reports none.
    architecture: str = ""
    # Images are named `SANDBOX/IMAGE`. The value is None if the node's lithos prepares none.
    prepared_images: Sequence[str] | None = None
    # This has the newest backup of each volume. Those from before `repository_since` went to another repository.
    off_site_backups: Mapping[str, OffSiteBackup] = {}
    repository_since: int = 0
    volume_operations: Mapping[str, Progress] = {}
    ingress: IngressStatus = _NO_INGRESS
    # This time is taken from the leader's clock.
    reported_ts: int = 0
    storage: StorageReport | None = None
    # Commands are keyed by instance name.
    commands: Mapping[str, CommandContainer] = {}
    # A node whose supervisor is stopped starts no container.
    supervisor_stopped: bool = False
    # The locks are listed by id.
    abandoned_locks: Sequence[str] = ()
    # The backups are keyed by volume.
    continuous_backups: Mapping[str, ContinuousBackup] = {}
    is_repository_local: bool = False
    # Observations are keyed by sandbox. The value is None if the node makes none.
    data_observations: Mapping[str, DataObservation] | None = None
    # `BackupReport` explains voided backups.
    voided_backups: Mapping[str, int] = {}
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
