"""Hold back a cluster node's instances after a boot, until it has applied a schedule of this boot.

The processes files are from before the boot. Since then, services may have been stopped and volumes restored elsewhere.

- An instance is released, for the rest of the boot, once `applied.json` shows that it is meant to run here, and that
  its volumes are the live ones. Either its entry is unchanged, or the master has loaded a newly rendered file.
- After SCHEDULE_AWAITED_S, instances without data start unconfirmed; in a cluster of two nodes, all do. One that
  the schedule contradicts does not.
- An operator's override releases everything but the instances that it leaves out.
- Nothing is held on a single node, or on a machine without `applied.json`.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from manor.host.kernel.files import write_whole
from manor.host.lithos_files.applied_schedule import (
    APPLIED_SCHEDULE_FILE,
    AppliedSchedule,
    ScheduledDaemon,
    read_applied_schedule,
)
from manor.host.lithos_files.boot_override import BootOverride, read_boot_override
from manor.host.lithos_files.container import DataVolume
from manor.host.lithos_files.master_config import MasterConfig, Places
from manor.host.lithos_files.state import InstanceStatus
from manor.lithos.log import log
from manor.lithos.own_volumes import own_volumes_of
from manor.lithos.process_config import ConfigError, read_processes, sandbox_names
from manor.lithos.validation.results import Instance
from manor.model.limits import SCHEDULE_AWAITED_S

FAILOVER_NODES_MIN: Final = 3  # fewer cannot elect a leader without this one
_READ_EVERY_S: Final = 0.1
_UNREADABLE: Final = AppliedSchedule(boot_id="", nodes=FAILOVER_NODES_MIN)


class _Hold(msgspec.Struct, frozen=True, kw_only=True):
    """RUNTIME_DIR/boot-hold.json, with which a restart of the master neither ends the hold nor begins a new one."""

    boot_id: str
    since: float = 0.0  # the first start of a master, in seconds since boot
    nodes: int = 1
    sandboxes: frozenset[str] = frozenset()  # those that are not released yet
    released: frozenset[str] = frozenset()  # instances that were released before their sandbox


def is_held(instance: Instance, nodes: int, waited_s: float) -> bool:
    """Return whether an instance of an unconfirmed sandbox has to go on waiting."""
    if waited_s < SCHEDULE_AWAITED_S:
        return True
    return nodes >= FAILOVER_NODES_MIN and _writes_data(instance)


def _writes_data(instance: Instance) -> bool:
    volumes = (volume for volume in instance.container.volumes.values() if isinstance(volume, DataVolume))
    return instance.writes_to_host or any(volume.name is not None and not volume.read_only for volume in volumes)


def _is_unscheduled(instance: Instance, applied: AppliedSchedule) -> bool:
    """Return whether the schedule is known not to run the instance here."""
    daemons = applied.daemons.get(instance.name.sandbox)
    if daemons is None:
        return False
    daemon = daemons.get(instance.name.process)
    return daemon is None or instance.name.index >= daemon.instances


def _is_unchanged(instance: Instance, applied: AppliedSchedule) -> bool:
    daemon = applied.daemons.get(instance.name.sandbox, {}).get(instance.name.process)
    return daemon is not None and daemon.digest == ScheduledDaemon.of(instance.entry).digest


class BootHold:
    """The hold of one boot. It reads its files only while an instance waits. Times are seconds since boot."""

    def __init__(
        self, config: MasterConfig, places: Places, boot_id: str, now: float, earlier: Collection[InstanceStatus]
    ) -> None:
        """Continue this boot's hold, or begin one. `earlier` are the statuses of the previous master in this boot."""
        self._config = config
        self._places = places
        self._applied_file = Path(config.services_file).with_name(APPLIED_SCHEDULE_FILE)
        self._read_at = float("-inf")
        self._contradicted: set[str] = set()  # instances
        self._override: BootOverride | None = None
        self.released_at: dict[str, float] = {}  # by sandbox
        stored = self._read_hold()
        if stored is not None and stored.boot_id == boot_id:
            self._hold = stored
            return
        if stored is not None:  # the runtime directory has survived the boot
            with contextlib.suppress(OSError):
                places.boot_override.unlink()
        is_upgrade = bool(earlier) and not any(status.awaits_schedule for status in earlier)
        self._hold = _Hold(boot_id=boot_id)
        applied = self._read_applied()
        if applied is not None and applied.nodes > 1 and not is_upgrade:
            self._store(_Hold(boot_id=boot_id, since=now, nodes=applied.nodes, sandboxes=self._configured_sandboxes()))

    def holds(self, instance: Instance, loaded: Iterable[Instance], now: float) -> bool:
        """Return whether the instance must not start now. `loaded` are all that the master is configured with."""
        sandbox = instance.name.sandbox
        if sandbox in self._hold.sandboxes and now >= self._read_at + _READ_EVERY_S:
            self._read_at = now
            self._read_override(now)
            self._follow_schedule(loaded, now)
        if sandbox not in self._hold.sandboxes or str(instance.name) in self._hold.released:
            return False
        if self._override is not None:
            return str(instance.name) in self._override.left_out
        return str(instance.name) in self._contradicted or is_held(instance, self._hold.nodes, now - self._hold.since)

    def _read_override(self, now: float) -> None:
        override = read_boot_override(self._places.boot_override)
        if override is not None and override != self._override:
            self._override = override
            self.released_at |= dict.fromkeys(self._hold.sandboxes, now)
            in_doubt = {name.partition("/")[0] for name in override.left_out}
            self._release(self._hold.sandboxes - in_doubt, now)

    def _follow_schedule(self, loaded: Iterable[Instance], now: float) -> None:
        """Release what a schedule of this boot confirms, and note what it contradicts."""
        applied = self._read_applied()
        if applied is None:
            self._release(self._hold.sandboxes, now)
            return
        if applied.boot_id != self._hold.boot_id:
            return
        by_sandbox = {name: list[Instance]() for name in self._hold.sandboxes}
        for instance in loaded:
            if instance.name.sandbox in by_sandbox:
                by_sandbox[instance.name.sandbox].append(instance)
        outdated = self._outdated_volumes(applied)
        self._contradicted = set()
        for sandbox, instances in by_sandbox.items():
            is_rendered = applied.confirms(sandbox, self._hold.boot_id) and self._are_configured(sandbox, instances)
            confirmed = set()
            for instance in instances:
                if _is_unscheduled(instance, applied) or not outdated.isdisjoint(instance.named_volumes):
                    self._contradicted.add(str(instance.name))
                elif is_rendered or _is_unchanged(instance, applied):
                    confirmed.add(str(instance.name))
            if is_rendered and len(confirmed) == len(instances):
                self._release(frozenset({sandbox}), now)
            elif new := confirmed - self._hold.released:
                log.info("Released after the boot: %s", ", ".join(sorted(new)))
                self.released_at[sandbox] = now
                self._store(replace(self._hold, released=self._hold.released | new))

    def _outdated_volumes(self, applied: AppliedSchedule) -> set[str]:
        """Return the volumes of which this node's record is not the schedule's. A start checks a copy against it."""
        if applied.generations is None:
            return set()
        try:
            labels = own_volumes_of(self._config).labels
        except OSError:
            labels = {}
        recorded = {key: label.generation for key, label in labels.items()}
        return {key for key, _ in recorded.items() ^ applied.generations.items()}

    def _are_configured(self, sandbox: str, instances: Collection[Instance]) -> bool:
        """Return whether the processes file still has these instances. If not, a reload is on its way."""
        try:
            entries = read_processes(self._places.processes_file(sandbox), warn=lambda _: None).value
        except ConfigError:
            return not instances
        return all(entries.get(instance.name.process) == instance.entry for instance in instances)

    def _release(self, sandboxes: frozenset[str], now: float) -> None:
        if sandboxes:
            log.info("Released after the boot: %s", ", ".join(sorted(sandboxes)))
            self.released_at |= dict.fromkeys(sandboxes, now)
            self._store(replace(self._hold, sandboxes=self._hold.sandboxes - sandboxes))

    def _configured_sandboxes(self) -> frozenset[str]:
        try:
            return frozenset(sandbox_names(self._places.processes))
        except OSError:  # then nothing is configured to start
            return frozenset()

    def _read_applied(self) -> AppliedSchedule | None:
        try:
            return read_applied_schedule(self._applied_file)
        except (OSError, ValueError):
            return _UNREADABLE

    def _read_hold(self) -> _Hold | None:
        try:
            return msgspec.json.decode(self._places.boot_hold.read_bytes(), type=_Hold)
        except (OSError, msgspec.MsgspecError):
            return None

    def _store(self, hold: _Hold) -> None:
        self._hold = hold
        try:
            write_whole(self._places.boot_hold, msgspec.json.encode(hold))
        except OSError as error:
            log.error("cannot write %s: %s", self._places.boot_hold, error.strerror)
