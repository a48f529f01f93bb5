"""Tell the old release's writes to a volume from those of an update that runs beside it.

The kernel names the process behind each change. A file is attributed to the old release only on evidence: a container
from before the update has changed it, and no other process has touched that name in any directory. So a process that
exited unseen counts as the update's, and so does every change once events are lost, or after a reload of lithos.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Mapping
from pathlib import Path

from manor.host.kernel.fanotify import ChangeQueue

Processes = Mapping[Path, Collection[int]]  # the pids of containers, by their runtime directories


class WriterLog:
    """Create it before the update starts anything."""

    def __init__(self, processes: Processes) -> None:
        self._old_containers = set(processes)
        self._old_pids = self._select_old(processes)
        self._old_names: set[str] = set()
        self._other_names: set[str] = set()
        self._queue: ChangeQueue | None = None
        with contextlib.suppress(OSError):
            self._queue = ChangeQueue()

    def watch(self, directory: int) -> None:
        if self._queue is None:
            return
        try:
            self._queue.watch(directory)
        except OSError:
            self.close()

    def catch_up(self, processes: Processes) -> None:
        """Attribute the changes since the last call. A pid is remembered no longer than that, as pids are reused."""
        if self._queue is None:
            return
        earlier_pids = self._old_pids
        self._old_pids = self._select_old(processes)
        try:
            for change in self._queue.read():
                is_old = change.pid in earlier_pids or change.pid in self._old_pids
                # A directory that replaces another is not watched, so nothing is known about the files below it.
                names = self._old_names if is_old and not change.is_directory else self._other_names
                names.add(change.name)
        except OSError:
            self.close()

    def is_old_release_only(self, path: str) -> bool:
        """Return whether the old release has changed a file, and nothing else has."""
        names = path.split("/")
        return names[-1] in self._old_names and self._other_names.isdisjoint(names)

    def close(self) -> None:
        """Stop watching. From then on, nothing is attributed to the old release."""
        if self._queue is not None:
            self._queue.close()
        self._queue = None
        self._old_names.clear()

    def _select_old(self, processes: Processes) -> set[int]:
        return {pid for container in self._old_containers for pid in processes.get(container, ())}
