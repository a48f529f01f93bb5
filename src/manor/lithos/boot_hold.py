"""Hold back a cluster node's instances after a boot, until it has applied a schedule of this boot.

The processes files are from before the boot. Since then, services may have been stopped and volumes restored elsewhere.

- A sandbox is released, for the rest of the boot, once `applied.json` confirms it and the master has loaded its file.
- After SCHEDULE_AWAITED_S, instances without data start unconfirmed; in a cluster of two nodes, all do.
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

from manor.kernel.files import write_whole
from manor.lithos.formats.applied_schedule import APPLIED_SCHEDULE_FILE, AppliedSchedule, read_applied_schedule
from manor.lithos.formats.boot_override import BootOverride, read_boot_override
from manor.lithos.formats.container import DataVolume
from manor.lithos.formats.master_config import MasterConfig, Places
from manor.lithos.formats.state import InstanceStatus
from manor.lithos.log import log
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


def is_held(instance: Instance, nodes: int, waited_s: float) -> bool:
    """Return whether an instance of an unconfirmed sandbox has to go on waiting."""
    if waited_s < SCHEDULE_AWAITED_S:
        return True
    return nodes >= FAILOVER_NODES_MIN and _writes_data(instance)


def _writes_data(instance: Instance) -> bool:
    volumes = (volume for volume in instance.container.volumes.values() if isinstance(volume, DataVolume))
    return instance.writes_to_host or any(volume.name is not None and not volume.read_only for volume in volumes)


class BootHold:
    """The hold of one boot. It reads its files only while an instance waits. Times are seconds since boot."""

    def __init__(
        self, config: MasterConfig, places: Places, boot_id: str, now: float, earlier: Collection[InstanceStatus]
    ) -> None:
        """Continue this boot's hold, or begin one. `earlier` are the statuses of the previous master in this boot."""
        self._places = places
        self._applied_file = Path(config.services_file).with_name(APPLIED_SCHEDULE_FILE)
        self._read_at = float("-inf")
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
            self._release(self._confirmed_sandboxes(loaded), now)
        if sandbox not in self._hold.sandboxes:
            return False
        if self._override is not None:
            return str(instance.name) in self._override.left_out
        return is_held(instance, self._hold.nodes, now - self._hold.since)

    def _read_override(self, now: float) -> None:
        override = read_boot_override(self._places.boot_override)
        if override is not None and override != self._override:
            self._override = override
            self.released_at |= dict.fromkeys(self._hold.sandboxes, now)
            in_doubt = {name.partition("/")[0] for name in override.left_out}
            self._release(self._hold.sandboxes - in_doubt, now)

    def _confirmed_sandboxes(self, loaded: Iterable[Instance]) -> frozenset[str]:
        hold = self._hold
        applied = self._read_applied()
        if applied is None:
            return hold.sandboxes
        confirmed = {name: list[Instance]() for name in hold.sandboxes if applied.confirms(name, hold.boot_id)}
        for instance in loaded if confirmed else ():
            if instance.name.sandbox in confirmed:
                confirmed[instance.name.sandbox].append(instance)
        return frozenset(name for name, instances in confirmed.items() if self._are_configured(name, instances))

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
