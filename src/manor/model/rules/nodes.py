"""The nodes as one round sees them: state, mode, labels, capacity, images and instances."""

from __future__ import annotations

import fnmatch
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import msgspec

from manor.model.declaration import Declaration, PortRange, holds
from manor.model.reports import CONTAINER_FORMAT, STATE_FORMAT
from manor.model.role_state import Mode
from manor.model.schedule import ENTRY_SUFFIX
from manor.volumes.replication import StorageReport

ARCHITECTURE_FACT = "cpu_architecture"  # in a report's `machine`, as images name it; older nodes lack it
READY = "ready"
COMPLETED = "completed"  # it has exited with 0 and stays stopped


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
    sandboxes: Mapping[str, Mapping[str, Any]]
    instances: Mapping[str, Mapping[str, Any]] | None  # by `SANDBOX/PROCESS.N`; None: there is no lithos
    jobs: Mapping[str, Mapping[str, Any]]
    roles: Mapping[str, Mapping[str, Any]]  # how their configuration was applied
    schedule: str | None = None  # hash of the schedule it has stored
    outdated: bool = False  # as leader it would not understand all of the state
    id: str = ""  # of the machine
    former_ids: tuple[str, ...] = ()  # dead members with the same host name, as after a reinstall
    container_format: int = CONTAINER_FORMAT  # the newest that its lithos reads
    architecture: str = ""  # empty if it reports none
    prepared_images: Sequence[str] | None = None  # `SANDBOX/IMAGE`; None if its lithos prepares none
    off_site_backups: Mapping[str, Any] = {}  # volume -> its newest `OffSiteBackup`
    repository_since: int = 0  # earlier off-site backups went to another repository
    volume_operations: Mapping[str, Any] = {}  # id -> its `Progress`
    reports_host_writers: bool = True  # `writes_to_host` of its instances, which came with `boot_id`
    ingress: Mapping[str, Any] = {}  # its `IngressStatus`; empty if it is too old
    reported_ts: int = 0  # by the leader's clock
    storage: StorageReport | None = None
    commands: Mapping[str, Any] = {}  # its `CommandContainer`s, by instance name
    runs_operations: bool = True  # it is not known to be too old for them
    supervisor_stopped: bool = False  # so it starts no container
    abandoned_locks: Sequence[str] = ()  # by id
    continuous_backups: Mapping[str, Any] = {}  # volume -> its `ContinuousBackup`
    is_repository_local: bool = False
    data_observations: Mapping[str, Any] | None = None  # sandbox -> its `DataObservation`; None if it makes none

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
        for one in expressions:
            if not holds(one, self.host, self.labels):
                return one
        return None

    def can_run(self, architecture: str | None) -> bool:
        """Return whether it can run an image of this architecture. True if either is unknown."""
        return not (architecture and self.architecture) or architecture == self.architecture

    def has_image(self, sandbox: str | None, image: str) -> bool:
        """Return whether the node has an image. Without lithos, or in a role that does not use it, none is needed."""
        if sandbox is None or self.instances is None:
            return self.reported
        return image in (self.sandboxes.get(sandbox) or {}).get("images", ())


def read_nodes(
    declaration: Declaration, nodes: Mapping[str, Any], modes: Mapping[str, Mode], now: int
) -> dict[str, Node]:
    """Return the input's `nodes`, with the declaration's facts laid over the nodes' own; by host name, in order."""
    result = {}
    for host, value in sorted(nodes.items()):
        report = value.get("report") or {}
        machine = report.get("machine") or {}
        labels = machine_labels(machine)
        capacity = {key: float(amount) for key, amount in (machine.get("capacity") or {}).items()}
        reserved_ports: tuple[PortRange, ...] = ()
        reserved: dict[str, float] = {}
        for pattern, facts in declaration.nodes.items():
            if fnmatch.fnmatchcase(host, pattern):
                labels |= facts.labels
                capacity |= amounts(facts.capacity.cpu, facts.capacity.memory)
                reserved |= amounts(facts.reserved.cpu, facts.reserved.memory)
                reserved_ports = facts.reserved.ports or reserved_ports
        storage = msgspec.convert(report["storage"], StorageReport) if report.get("storage") is not None else None
        if storage is not None:
            reserved["memory"] = reserved.get("memory", 0.0) + storage.reserved_memory
        mode = modes.get(host)
        result[host] = Node(
            host=host,
            state=value["state"],
            mode=mode.mode if mode is not None else "active",
            leaves_at_once=mode is not None and mode.mode == "drain" and (mode.until_ts or now + 1) <= now,
            reported=bool(report),
            labels=labels,
            capacity={key: amount - reserved.get(key, 0.0) for key, amount in capacity.items()},
            reserved_ports=reserved_ports,
            sandboxes=report.get("sandboxes") or {},
            instances=report.get("instances") if report else {},
            jobs=report.get("jobs") or {},
            roles=report.get("roles") or {},
            schedule=report.get("schedule"),
            outdated=report.get("state_format", STATE_FORMAT) < STATE_FORMAT,
            id=value.get("id", ""),
            former_ids=tuple(value.get("former_ids", ())),
            container_format=report.get("container_format", CONTAINER_FORMAT),
            architecture=str(machine.get(ARCHITECTURE_FACT) or ""),
            prepared_images=report.get("prepared_images"),
            data_observations=report.get("data_observations"),
            off_site_backups=(report.get("backups") or {}).get("newest", {}),
            repository_since=(report.get("backups") or {}).get("repository_since", 0),
            continuous_backups=(report.get("backups") or {}).get("continuous", {}),
            is_repository_local=(report.get("backups") or {}).get("is_repository_local", False),
            reports_host_writers=report.get("boot_id") != "",
            ingress=report.get("ingress") or {},
            volume_operations=report.get("volume_operations") or {},
            runs_operations=report.get("volume_operations", {}) is not None,
            supervisor_stopped=report.get("supervisor_stopped", False),
            abandoned_locks=report.get("abandoned_locks") or (),
            reported_ts=report.get("at", 0),
            storage=storage,
            commands=report.get("commands") or {},
        )
    return result


def amounts(cpu: float | None, memory: int | None) -> dict[str, float]:
    given = {"cpu": cpu, "memory": memory}
    return {key: float(amount) for key, amount in given.items() if amount}


def machine_labels(machine: Mapping[str, Any]) -> dict[str, str]:
    """Return the labels that a node reports, as placement rules compare them."""
    return {key: _label(label) for key, label in (machine.get("labels") or {}).items()}


def _label(value: object) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)
