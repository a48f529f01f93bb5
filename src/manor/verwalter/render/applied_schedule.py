"""Tell lithos which sandboxes follow a schedule of this boot; see `manor.lithos.boot_hold`."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Set
from pathlib import Path

import msgspec

from manor.kernel.files import write_whole
from manor.kernel.process import boot_id
from manor.lithos.process_config import APPLIED_SCHEDULE_FILE, AppliedSchedule, read_applied_schedule, standby_path
from manor.verwalter.errors import Errors
from manor.verwalter.render.file_writer import FileWriter


class AppliedScheduleWriter(FileWriter):
    """Keeps STORAGE_DIR/applied.json current, from the first schedule of this daemon on."""

    def __init__(self, storage_dir: Path, errors: Errors, count_nodes: Callable[[], int]) -> None:
        super().__init__(storage_dir / APPLIED_SCHEDULE_FILE, errors, "applied")
        self._count_nodes = count_nodes
        self._boot_id = boot_id()
        self._wanted: AppliedSchedule | None = None
        self._applied: set[str] = set()  # once is enough for a boot, whatever becomes of later schedules
        with contextlib.suppress(OSError, ValueError):
            earlier = read_applied_schedule(self._path)
            if earlier is not None and earlier.boot_id == self._boot_id:
                self._applied.update(earlier.applied)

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
        )
        self._set_text(msgspec.json.encode(self._wanted))

    def _write(self, text: bytes) -> None:
        """Write to /run first, so that a slow, full or read-only disk holds up no service. The next boot needs both."""
        standby = standby_path(self._path)
        with contextlib.suppress(OSError):
            write_whole(standby, text)
        write_whole(self._path, text, durable=True)
        if standby != self._path:
            standby.unlink(missing_ok=True)
