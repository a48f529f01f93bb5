"""Tell lithos what a schedule of this boot runs here, and which sandboxes follow it; see `manor.lithos.boot_hold`."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Callable, Sequence, Set
from pathlib import Path

import msgspec

from manor.host.kernel.process import boot_id
from manor.lithos.process_config import (
    APPLIED_SCHEDULE_FILE,
    AppliedSchedule,
    ProcessEntry,
    ScheduledDaemon,
    read_applied_schedule,
)
from manor.model.schedule import Envelope
from manor.verwalter.decoded_schedule import decode_schedule
from manor.verwalter.errors import Errors
from manor.verwalter.render.deployer import RoleWork
from manor.verwalter.render.file_writer import FileWriter
from manor.verwalter.render.protocol import BUILT_IN, locate_template, resolve_addresses
from manor.verwalter.settings import Options


def _scheduled_daemons(work: RoleWork, envelope: Envelope, config_dir: Path) -> dict[str, ScheduledDaemon] | None:
    """Return the daemons that a render would give the role's sandbox. Only the built-in template is predictable."""
    if work.refusal is not None or work.sandbox != work.role:
        return None
    if locate_template(config_dir, work.template)[1] != BUILT_IN:
        return None
    addresses = envelope.data.get("addresses") or {}
    daemons = resolve_addresses(work.variables, addresses.get).get("daemons", {})
    try:
        entries = msgspec.convert(daemons, dict[str, ProcessEntry])
    except msgspec.ValidationError:  # a custom scheduler's variables
        return None
    return {name: ScheduledDaemon.of(entry) for name, entry in entries.items()}


def _own_generations(envelope: Envelope, hostname: str) -> dict[str, int]:
    pins = decode_schedule(envelope).pins_or_empty
    return {key: pin.generation for key, pin in pins.items() if pin.host == hostname}


class AppliedScheduleWriter(FileWriter):
    """Keeps STORAGE_DIR/applied.json current, from the first schedule of this daemon on."""

    def __init__(self, storage_dir: Path, errors: Errors, count_nodes: Callable[[], int]) -> None:
        super().__init__(storage_dir / APPLIED_SCHEDULE_FILE, errors, "applied")
        self._count_nodes = count_nodes
        self._boot_id = boot_id()
        self._wanted: AppliedSchedule | None = None
        self._daemons: dict[str, dict[str, ScheduledDaemon]] = {}
        self._generations: dict[str, int] | None = None
        self._applied: set[str] = set()  # once is enough for a boot, whatever becomes of later schedules
        with contextlib.suppress(OSError, ValueError):
            earlier = read_applied_schedule(self._path)
            if earlier is not None and earlier.boot_id == self._boot_id:
                self._applied.update(earlier.applied)

    def note_schedule(self, options: Options, envelope: Envelope, works: Sequence[RoleWork]) -> None:
        """Take the schedule that the next `note_progress` is about.

        `works` includes the renders of earlier schedules that are still in progress. A sandbox with several is not
        predicted: an instance that started now could be stopped by the first, and started again by the second.
        """
        self._generations = _own_generations(envelope, options.identity.hostname)
        self._daemons = {}
        render_counts = Counter(work.sandbox for work in works)
        for work in works:
            if work.sandbox in self._applied or render_counts[work.sandbox] > 1:
                continue
            if (daemons := _scheduled_daemons(work, envelope, options.config_dir)) is not None:
                self._daemons[work.sandbox] = daemons

    def note_progress(self, applied: Set[str], pending: Set[str]) -> None:
        """Take the sandboxes of the schedule's roles. One with a role of each kind is pending."""
        self._applied |= applied - pending
        self._want(pending - self._applied)

    def note_members(self) -> None:
        if self._wanted is not None and self._wanted.nodes != self._count_nodes():
            self._want(set(self._wanted.pending))

    def _want(self, pending: Set[str]) -> None:
        self._wanted = AppliedSchedule(
            boot_id=self._boot_id,
            nodes=self._count_nodes(),
            applied=tuple(sorted(self._applied)),
            pending=tuple(sorted(pending)),
            daemons={sandbox: daemons for sandbox, daemons in self._daemons.items() if sandbox in pending},
            generations=self._generations,
        )
        self._set_text(msgspec.json.encode(self._wanted))
