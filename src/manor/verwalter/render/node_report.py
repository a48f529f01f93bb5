"""This node's report to the leader: instances, images, volumes, jobs and errors. Sent on change, and every 30 s."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import random
import shutil
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import aiohttp
import msgspec

from manor import VERSION
from manor.config.errors import ConfigError
from manor.host.kernel.inotify import Watches
from manor.host.kernel.pending_reboot import is_reboot_pending
from manor.host.kernel.process import boot_id
from manor.host.kernel.timed_wait import wait_at_most
from manor.host.volumes.abandoned_locks import read_abandoned_locks
from manor.host.volumes.attached import StorageStatus, read_storage_status
from manor.host.volumes.fence import read_fences
from manor.host.volumes.stale_writes import read_last_writes, read_written_copies
from manor.image_delivery.layers import missing_layers
from manor.image_delivery.receiver import Place
from manor.lithos import process_config as lithos
from manor.model.backup_status import BackupReport, report_backups
from manor.model.health.instance_history import History, mark_crash_loops
from manor.model.ingress.status import IngressStatus
from manor.model.limits import scaled_timeout
from manor.model.protocol import PROTOCOL
from manor.model.protocol_1 import REPORT_FIELDS
from manor.model.reports import (
    ARCHITECTURE_FACT,
    CONTAINER_FORMAT,
    REPORT_BYTES_MAX,
    CommandContainer,
    Instance,
    Job,
    NodeReport,
    Reports,
    RoleReport,
    Sandbox,
    machine_problem,
)
from manor.model.volumes.replication import StorageReport
from manor.model.volumes.unsaved import KilledServer
from manor.verwalter.backup_files import read_backup_status
from manor.verwalter.election.network import Peers
from manor.verwalter.election.node import Node
from manor.verwalter.metadata import open_watches
from manor.verwalter.render.deployer import Deployer
from manor.verwalter.volume_workers import VolumeWorkers

log = logging.getLogger(__name__)

LOOK_EVERY_S: Final = 0.1  # polling of lithos' status, without inotify
RENAMED_OR_GONE: Final = 0x280  # sys/inotify.h
IMAGES_EVERY_S: Final = 5.0
MAKE_EVERY_S: Final = 1.0  # a report, when nothing seems to have happened
REPORT_EVERY_S: Final = 30.0
BETWEEN_S: Final = 0.2
BETWEEN_PER_NODE_S: Final = 0.01  # the leader of a small cluster can take more
RETRY_MAX_S: Final = 3.0
SEND_WITHIN_S: Final = 3.0
IMAGE_ARCHITECTURES: Final = {"x86_64": "amd64", "aarch64": "arm64"}
IMAGES_MAX: Final = 1_000  # of one sandbox; garbage collection begins at half as many
PATH: Final = "/v1/node_report"


@dataclass(frozen=True, slots=True)
class LocalLithos:
    """The local lithos' status file and sandboxes."""

    status_file: Path
    sandboxes: Mapping[str, Place]
    configs: Mapping[str, lithos.SandboxConfig] = field(default_factory=dict)
    default: lithos.SandboxConfig | None = None  # the default sandbox, with `@{role}` in its paths
    own_files: frozenset[str] = frozenset()  # sandboxes that never use the default, even while their file is invalid
    records: Path | None = None  # of its containers
    places: lithos.Places | None = None

    def place(self, sandbox: str) -> Place | None:
        """Return where a sandbox's images are, or will be once a new role gets its first one."""
        if sandbox in self.own_files or self.default is None or not lithos.is_plain_name(sandbox):
            return self.sandboxes.get(sandbox)
        place = _place_of(self.default.for_role(sandbox))
        # By default, other sandboxes keep their images beside the roles' directories.
        is_image = all(os.path.isdir(place.image_dir / name) for name in ("dev", "proc", "sys"))
        return None if is_image else place


def _place_of(config: lithos.SandboxConfig) -> Place:
    return Place(Path(config.image_dir), config.image_dir_levels)


def find_lithos(master: Path) -> LocalLithos | None:
    """Read the local lithos' configuration; return None on a node without lithos.

    A sandbox whose file is wrong is left out; lithos_check says why.

    Raises ConfigError: the master config is there, but wrong.
    """
    if not master.exists():
        return None
    places = lithos.Places.of(lithos.read_master(master).value, master)
    configs: dict[str, lithos.SandboxConfig] = {}
    names: list[str] = []
    with contextlib.suppress(OSError):  # no sandboxes yet
        names = lithos.active_sandbox_names(places)
    for name in names:
        try:
            configs[name] = lithos.sandbox_of(places, name).value
        except ConfigError as error:
            log.warning("lithos.sandbox_unreadable sandbox=%s reason=%s", name, str(error).splitlines()[0])
    default = None
    with contextlib.suppress(ConfigError):  # missing, or logged above for each role that uses it
        default = lithos.read_default_sandbox(places.default_sandbox).value
    sandboxes = {name: _place_of(config) for name, config in configs.items()}
    own_files = frozenset(name for name in names if places.sandbox_file(name).exists())
    return LocalLithos(places.runtime / "status.json", sandboxes, configs, default, own_files, places.records, places)


def _volume_facts(config: lithos.SandboxConfig) -> dict[str, Any]:
    """Return a sandbox's named volumes and the space left for them, as far as they can be read."""
    facts: dict[str, Any] = {}
    with contextlib.suppress(OSError):
        if config.volumes_dir is not None:
            facts["volumes"] = lithos.volume_names(config)
            directory = Path(config.volumes_dir)
            existing = next(path for path in (directory, *directory.parents) if path.exists())
            facts["free_gib"] = shutil.disk_usage(existing).free >> 30  # coarse: each change triggers a round
    return facts


def _with_stale_copies(sandboxes: dict[str, Sandbox], places: lithos.Places) -> dict[str, Sandbox]:
    """Add each sandbox's fences, and the stale copies in which lithos has found writes."""
    written = read_written_copies(places.written_copies)
    return {
        name: msgspec.structs.replace(
            facts,
            fences=read_fences(places.volume_fences, name),
            written_copies=[volume for volume in facts.volumes or () if f"{name}/{volume}" in written],
        )
        for name, facts in sandboxes.items()
    }


def _with_replicated(sandboxes: dict[str, Sandbox], storage: StorageStatus | None) -> dict[str, Sandbox]:
    if storage is None:
        return sandboxes
    return sandboxes | {
        name: msgspec.structs.replace(facts, volumes=storage.volume_names(name, facts.volumes))
        for name, facts in sandboxes.items()
        if facts.volumes is not None
    }


def _storage_report(sandboxes: Mapping[str, Sandbox], storage: StorageStatus) -> StorageReport:
    on_disk = [key for name, facts in sandboxes.items() for key in storage.hidden_copies(name, facts.volumes or [])]
    return msgspec.structs.replace(storage.report, on_disk=on_disk)


def _backup_report(sandboxes: Mapping[str, Sandbox], places: lithos.Places | None) -> BackupReport:
    volumes = {f"{sandbox}/{name}" for sandbox, facts in sandboxes.items() for name in facts.volumes or ()}
    stale_writes = {} if places is None else read_last_writes(places.last_writes)
    try:
        return report_backups(read_backup_status(), volumes, int(time.time() * 1000), stale_writes)
    except OSError:
        return BackupReport()


def images_of(place: Place) -> list[str]:
    """Return names of the images that have all their layers, sorted. An image is a directory `place.levels` deep."""
    names = sorted(image_directories(place.image_dir, place.levels))[:IMAGES_MAX]
    return [name for name in names if not missing_layers(place.image_dir / name)]


def image_directories(directory: Path, levels: int) -> Iterator[str]:
    try:
        entries = [
            entry
            for entry in os.scandir(directory)
            if entry.name.isprintable() and not entry.name.startswith(".") and entry.is_dir()
        ]
    except OSError:  # not there yet
        return
    for entry in entries:
        below = [""] if levels == 1 else [f"/{name}" for name in image_directories(Path(entry.path), levels - 1)]
        yield from (f"{entry.name}{name}" for name in below)


def measured_capacity() -> dict[str, float]:
    """Return this machine's CPUs and memory, the defaults for `machine/capacity.yaml`."""
    pages, size = os.sysconf("SC_PHYS_PAGES"), os.sysconf("SC_PAGE_SIZE")
    return {"cpu": float(os.cpu_count() or 1), "memory": float(pages * size)}


def pause_after(failures: int) -> float:
    """Return the seconds until the next report.

    Retries back off, or a large cluster would keep its leader overloaded.
    """
    return random.uniform(BETWEEN_S, min(RETRY_MAX_S, BETWEEN_S * 2 ** min(failures, 10)))


class Reporter:
    """Keeps the node's report current and sends it to the leader."""

    def __init__(
        self,
        node: Node,
        deployer: Deployer,
        reports: Reports,
        peers: Peers,
        *,
        image_id: Callable[[str, str], str | None],
        incoming: Callable[[str], dict[str, float]],
        wake_round: Callable[[str], None],
    ) -> None:
        """Connect the reporter to the sources of the node's report.

        Args:
            image_id: sandbox, image -> the id of its manifest, if it was delivered.
            incoming: sandbox -> images on their way, each with the share that is here.
        """
        self.lithos: LocalLithos | None = None
        self.volume_workers: VolumeWorkers | None = None
        self.ingress_status: Callable[[], IngressStatus] = IngressStatus
        self.woken = asyncio.Event()
        self._node, self._deployer, self._reports, self._peers = node, deployer, reports, peers
        self._image_id, self._incoming, self._wake_round = image_id, incoming, wake_round
        self._status: lithos.MasterStatus | None = None
        self._status_stamp: tuple[int, int, int] | None = None
        self._started: set[str] = set()  # the instances that have run
        self._history: History = {}
        self._stored: str | None = None
        self._sandboxes: dict[str, Sandbox] = {}
        self._images_at = float("-inf")
        self._sent_at = float("-inf")
        self._sent_to: str | None = None
        self._last_master: int | None = None  # the pid in the latest status file, which may be gone
        self._dead_master: int | None = None  # its pid, at the previous check
        self._sent: bytes = b""
        self._sent_schedule: str | None = None
        self._failures = 0
        self._retry: tuple[str | None, float] = None, 0.0  # the leader that failed, and when to try it again

    def machine(self, values: Mapping[str, Any]) -> tuple[dict[str, Any], str | None]:
        """Combine `machine/` with measured facts. Invalid parts are omitted and reported."""
        cpu = os.uname().machine
        facts = {ARCHITECTURE_FACT: IMAGE_ARCHITECTURES.get(cpu, cpu), **values}
        problem = machine_problem(facts)
        if problem is not None:
            facts = {key: value for key, value in facts.items() if key not in ("labels", "capacity")}
        return {**facts, "capacity": measured_capacity() | facts.get("capacity", {})}, problem

    def schedule_stored(self, hash: str) -> None:
        """Signal that this schedule would survive a power loss."""
        self._stored = hash
        self.woken.set()

    def look_at_images_soon(self) -> None:
        """Signal that an image may have arrived or gone."""
        self._images_at = float("-inf")
        self.woken.set()

    def look_for_lithos(self) -> None:
        """Read lithos' configuration, at startup and periodically, because sandboxes change."""
        try:
            self.lithos = find_lithos(Path(self._node.settings.lithos.master))
        except (ConfigError, OSError) as error:
            self._node.errors.set("config", str(error).splitlines()[0], "lithos")
        else:
            self._node.errors.set("config", None, "lithos")

    async def run(self) -> None:
        """Send this node's report whenever it changes or is due, until cancelled."""
        loop, watches = asyncio.get_running_loop(), open_watches()
        if watches is None:
            await self._keep_reporting(None)
            return

        def hear() -> None:
            watches.read()
            self.woken.set()

        loop.add_reader(watches.fd, hear)
        try:
            await self._keep_reporting(watches)
        finally:
            loop.remove_reader(watches.fd)
            watches.close()

    async def _keep_reporting(self, watches: Watches | None) -> None:
        made_at, report, essence, look_every_s = float("-inf"), self._report(), b"", LOOK_EVERY_S
        is_told = False
        while True:
            await wait_at_most(self.woken, look_every_s if is_told else min(look_every_s, self._between_s))
            now, status, was_woken = time.monotonic(), self._status_stamp, self.woken.is_set()
            self.woken.clear()  # first: an image may arrive while the others are listed
            self._look_at_status()  # before the disk, which then has the volumes of every instance in it
            if now - self._images_at >= IMAGES_EVERY_S:
                self._images_at = now
                await asyncio.to_thread(self._look_at_images)
                self._check_master()
                look_every_s = MAKE_EVERY_S if watches is not None and self._is_watched(watches) else LOOK_EVERY_S
            if was_woken or status != self._status_stamp or now - made_at >= MAKE_EVERY_S:
                made_at, report = now, self._report()
                self._deployer.stop_removed_commands(report.commands or ())
                essence = msgspec.json.encode(msgspec.structs.replace(report, at=0, schedule=None, layers={}))
                if self._reports.put(report, report.at):
                    self._wake_round("report")
            is_told = await self._tell_leader(report, essence)

    @property
    def _between_s(self) -> float:
        return (
            BETWEEN_S if self._failures else min(BETWEEN_S, BETWEEN_PER_NODE_S * (1 + len(self._node.membership.known)))
        )

    def _report(self) -> NodeReport:
        node, deployer = self._node, self._deployer
        stable = node.transport.stable
        status = self._status
        storage = read_storage_status()
        sandboxes = _with_replicated(self._sandboxes, storage)
        return NodeReport(
            id=node.identity.id,
            hostname=node.identity.hostname,
            version=VERSION,
            protocol=PROTOCOL,
            container_format=CONTAINER_FORMAT,
            **msgspec.structs.asdict(REPORT_FIELDS),
            at=node.outside.wall_ms(),
            schedule=None if stable is None else self._stored,
            roles={
                name: RoleReport(ok=role.ok, deployment=role.deployment, at=role.at, error=role.error)
                for name, role in sorted(deployer.deployed.items())
            },
            orphaned_roles=list(deployer.orphaned),
            errors=node.errors.document(),
            failed_deliveries=node.errors.sources("delivery"),
            machine=deployer.machine,
            sandboxes=sandboxes,
            storage=None if storage is None else _storage_report(self._sandboxes, storage),
            volume_operations=None if self.volume_workers is None else self.volume_workers.progress(),
            commands=self._commands(),
            killed_servers=self._killed_servers(),
            abandoned_locks=read_abandoned_locks(),
            supervisor_stopped=self.lithos is not None and (status is None or status.master == self._dead_master),
            boot_id=boot_id(),
            reboot_pending=is_reboot_pending(),
            backups=_backup_report(sandboxes, None if self.lithos is None else self.lithos.places),
            default_sandbox=self.lithos is not None and self.lithos.default is not None,
            ingress=self.ingress_status(),
            network=None if status is None else status.network,
            routes_generation=0 if status is None else status.routes_generation,
            prepared_images=None if status is None else status.prepared_images,
            data_observations=None if status is None else status.data_observations,
            layers={} if status is None else status.layers,
            instances=None if self.lithos is None else self._instances(),
            jobs={
                id: Job(status=job.status, exit=job.exit, last_line=job.last_line, started=job.started, ended=job.ended)
                for id, job in deployer.jobs.items()
            },
        )

    def _instances(self) -> dict[str, Instance]:
        instances = {
            status.name: Instance(
                state=status.state,
                since=status.since,
                restarts=status.restarts,
                image=status.image,
                address=status.address,
                overlay_address=status.overlay_address,
                hostname=status.hostname,
                listening=status.listening,
                error=status.error or status.pending,
                exit_status=status.exit_status,
                check_cannot_run=status.check_cannot_run,
                check_failed=status.check_failed,
                writes_to_host=status.writes_to_host,
                hook_failed=status.hook_failed,
                database=status.database,
                drained=status.drained,
                open_ports=status.open_ports,
                start_ms=status.start_ms,
                passed_first_check=status.passed_first_check,
                crashed_after_ms=status.crashed_after_ms,
                failed_starts=status.failed_starts,
                stores=status.stores,
                starts_empty=status.starts_empty,
                awaits_schedule=status.awaits_schedule,
                unsaved=status.unsaved,
            )
            for status in (self._status.instances if self._status is not None else ())
        }
        self._history = mark_crash_loops(self._history, instances, self._node.outside.wall_ms())
        return instances

    def _killed_servers(self) -> list[KilledServer]:
        places = None if self.lithos is None else self.lithos.places
        return [] if places is None else lithos.read_killed_servers(places)

    def _commands(self) -> dict[str, CommandContainer]:
        if self.lithos is None or self.lithos.records is None:
            return {}
        try:
            running = lithos.running_commands(self.lithos.records)
        except OSError as error:
            log.warning("lithos.records_unreadable reason=%s", error)
            return {}
        return msgspec.convert(running, dict[str, CommandContainer], from_attributes=True)

    def _look_at_images(self) -> None:
        self.look_for_lithos()
        configs = self.lithos.configs if self.lithos is not None else {}
        sandboxes = {
            name: Sandbox(
                images={image: self._image_id(name, image) for image in images_of(_place_of(config))},
                incoming=self._incoming(name),
                **_volume_facts(config),
            )
            for name, config in configs.items()
        }
        places = None if self.lithos is None else self.lithos.places
        self._sandboxes = sandboxes if places is None else _with_stale_copies(sandboxes, places)

    def _check_master(self) -> None:
        """Report an error if lithos_tree is not running.

        A dead lithos_tree leaves a status.json that looks healthy, and a stopped one leaves none.
        It takes two checks, to let a restart pass.
        """
        before, self._dead_master = self._dead_master, None
        if self._status is None:
            self._dead_master = None if self.lithos is None else self._last_master
        else:
            try:
                os.close(os.pidfd_open(self._status.master))
            except OSError as error:
                self._dead_master = self._status.master if isinstance(error, ProcessLookupError) else None
        text = "lithos_tree is not running, so containers are not supervised; see `systemctl status lithos` there"
        self._node.errors.set("config", text if before and before == self._dead_master else None, "lithos_tree")

    def _is_watched(self, watches: Watches) -> bool:
        """Watch lithos' status file if there is one, and return False if that fails."""
        try:
            if self.lithos is not None:
                watches.add(self.lithos.status_file.parent, RENAMED_OR_GONE)
        except FileNotFoundError:
            return True  # lithos has not run yet
        except OSError:
            return False
        return True

    def _look_at_status(self) -> None:
        if self.lithos is None:
            self._status = None
            return
        try:
            found = self.lithos.status_file.stat()
            stamp = (found.st_mtime_ns, found.st_ino, found.st_size)
        except OSError:
            self._status, self._status_stamp = None, None
            return
        if stamp == self._status_stamp:
            return
        try:
            self._status, self._status_stamp = lithos.read_status(self.lithos.status_file), stamp
        except (ValueError, OSError) as error:
            log.warning("lithos.status_unreadable reason=%s", error)
        if self._status is not None:
            self._last_master = self._status.master
            self._notice_first_starts(self._status)

    def _notice_first_starts(self, status: lithos.MasterStatus) -> None:
        """Look at the disk again if an instance has started for the first time, which may have created a volume."""
        started = {
            one.name
            for one in status.instances
            if one.name in self._started or one.pid is not None or one.exit_status is not None
        }
        if not started <= self._started:
            self._images_at = float("-inf")
        self._started = started

    async def _tell_leader(self, report: NodeReport, essence: bytes) -> bool:
        """Send the report if it is due and the rate limit allows it. False if it must be retried."""
        node, now = self._node, time.monotonic()
        leader = node.election.leader
        address = None if node.is_leader else node.api_address(leader)
        if address is None or leader is None:
            self._sent_to = None
            node.errors.set("nodes", None, "report")  # there is nobody to refuse it
            return True
        due = leader != self._sent_to or essence != self._sent or now - self._sent_at >= REPORT_EVERY_S
        due |= report.schedule not in (None, self._sent_schedule)  # a download in progress is not worth a report
        if not due or now - self._sent_at < self._between_s or (leader == self._retry[0] and now < self._retry[1]):
            return not due
        self._sent_at = now
        body = msgspec.json.encode(msgspec.structs.replace(report, at=node.outside.wall_ms()))
        if not await self._send_while_leader(leader, address, body):
            self._failures = 1 + (self._failures if leader == self._retry[0] else 0)
            self._retry = leader, time.monotonic() + pause_after(self._failures)
            return False
        self._sent_to, self._sent, self._sent_schedule, self._failures = leader, essence, report.schedule, 0
        return True

    async def _send_while_leader(self, leader: str, address: str, body: bytes) -> bool:
        """Send the report, giving up if the leader changes; return whether it was accepted.

        A leader that lost power closes no connection, and must not hold up the report to its successor.
        """
        sending = asyncio.create_task(self._send(leader, address, body))
        try:
            while not sending.done() and self._node.election.leader == leader:
                await asyncio.wait({sending}, timeout=BETWEEN_S)
            return sending.done() and sending.result()
        finally:
            sending.cancel()

    async def _send(self, leader: str, address: str, body: bytes) -> bool:
        if len(body) > REPORT_BYTES_MAX:
            text = f"the node report has {len(body)} bytes; {REPORT_BYTES_MAX} are the most"
            self._node.errors.set("nodes", text, "report")
            return False
        headers = {"Content-Type": "application/json"}
        try:
            async with (
                asyncio.timeout(scaled_timeout(SEND_WITHIN_S, self._node.transport.nodes)),
                self._peers.request("POST", address, PATH, to=leader, body=body, headers=headers) as response,
            ):
                if response.status == 200:
                    self._node.errors.set("nodes", None, "report")
                    return True
                text = (await response.text())[:200]
                log.info("report.refused leader=%s status=%s reason=%s", address, response.status, text)
                if response.status == 400:
                    self._node.errors.set("nodes", f"the leader refused this node's report: {text}", "report")
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            log.info("report.unsent leader=%s reason=%s", address, error or type(error).__name__)
        return False
