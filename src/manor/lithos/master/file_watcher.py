"""Watch container logs, to timestamp and rotate them, and `life` files, to notice restarts in place.

A log's inotify watch fires once and is rearmed after 2 s, so a quiet container costs nothing and a busy one a check
every 2 s. When inotify's limits are exhausted, files are polled at that rate.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

from manor.kernel import cgroups, inotify
from manor.lithos.formats.output import JOURNAL
from manor.lithos.formats.sandbox import SandboxConfig
from manor.lithos.formats.state import Record
from manor.lithos.instance.late_log import awaits_log, hand_over_log
from manor.lithos.instance.log_rotation import is_large, note_time, rotate_open
from manor.lithos.log import log
from manor.lithos.master.threads import in_thread

LOOK_EVERY_S: Final = 2.0
LIFE_EVERY_S: Final = 0.1


@dataclass(slots=True)
class _WatchedLog:
    """The log of one container that runs."""

    log: Path
    limits: SandboxConfig
    cgroup: str
    watch: int | None = None
    noted: int = -1  # its length at the last check
    timer: asyncio.TimerHandle | None = None


class FileWatcher:
    """Watches the files of all running containers. `spawn` starts a background task for a container id."""

    def __init__(self, layout: cgroups.Layout, spawn: Callable[[str, Coroutine[Any, Any, None]], None]) -> None:
        self._layout = layout
        self._spawn = spawn
        self._watches: inotify.Watches | None = None
        self._told = False
        self._by_watch: dict[int, Callable[[], None]] = {}
        self._logs: dict[str, _WatchedLog] = {}
        self._lives: dict[str, int | asyncio.TimerHandle] = {}

    def begin(self, record: Record, limits: SandboxConfig, life: Path, life_changed: Callable[[], None]) -> None:
        """Start watching a container. `life_changed` is called when its main process exits or restarts."""
        if record.restart_process_only:
            self._watch_life(record.id, life, life_changed)
        if record.output not in (None, JOURNAL):
            kept = self._logs[record.id] = _WatchedLog(Path(str(record.output)), limits, record.cgroup)
            if awaits_log(life.parent):
                self._spawn(record.id, self._open_late(record, kept, life.parent))
            else:
                self._look(record.id, kept)

    async def _open_late(self, record: Record, watched: _WatchedLog, files: Path) -> None:
        """Keep trying to open the log of a container that started without one."""
        while self._logs.get(record.id) is watched:
            if not awaits_log(files):
                log.warning("The output of %s is logged again", record.name)
                self._look(record.id, watched)
                return
            try:
                await in_thread(partial(hand_over_log, files, str(watched.log), record.name, watched.limits))
            except OSError:
                await asyncio.sleep(LOOK_EVERY_S)

    def end(self, container_id: str) -> None:
        """Stop watching a container and timestamp its last lines."""
        watch = self._lives.pop(container_id, None)
        if isinstance(watch, asyncio.TimerHandle):
            watch.cancel()
        elif watch is not None:
            self._forget(watch)
        if (kept := self._logs.pop(container_id, None)) is not None:
            if kept.watch is not None:
                self._forget(kept.watch)
            if kept.timer is not None:
                kept.timer.cancel()
            self._note(kept)

    def close(self) -> None:
        """Stop watching all containers."""
        for container_id in [*self._logs, *self._lives]:
            self.end(container_id)
        if self._watches is not None:
            asyncio.get_running_loop().remove_reader(self._watches.fd)
            self._watches.close()

    def _watch(self, path: Path, mask: int, then: Callable[[], None]) -> int | None:
        """Add a watch. On failure, log once and return None."""
        try:
            if self._watches is None:
                self._watches = inotify.Watches()
                asyncio.get_running_loop().add_reader(self._watches.fd, self._changed)
            number = self._watches.add(path, mask)
        except OSError as error:
            if not self._told:
                log.error("cannot watch %s: %s; see fs.inotify in sysctl", path, error.strerror)
            self._told = True
            return None
        self._by_watch[number] = then
        return number

    def _forget(self, watch: int) -> None:
        assert self._watches is not None
        self._watches.remove(watch)
        self._by_watch.pop(watch, None)

    def _changed(self) -> None:
        assert self._watches is not None
        for number in self._watches.read():
            if (then := self._by_watch.get(number)) is not None:
                then()

    def _watch_life(self, container_id: str, life: Path, changed: Callable[[], None]) -> None:
        """Watch a `life` file, rate-limited because a process may be crash-looping."""
        loop = asyncio.get_running_loop()

        def fired() -> None:
            self._by_watch.pop(watch or 0, None)
            self._lives[container_id] = loop.call_later(LIFE_EVERY_S, again)
            changed()

        def again() -> None:
            self._watch_life(container_id, life, changed)
            changed()

        watch = self._watch(life, inotify.MODIFY | inotify.ONESHOT, fired)
        self._lives[container_id] = watch or loop.call_later(LOOK_EVERY_S, again)

    def _look(self, container_id: str, watched: _WatchedLog) -> None:
        """Timestamp the log and schedule another check if it has grown; otherwise wait for it to change."""
        if watched.watch is not None:
            self._by_watch.pop(watched.watch, None)  # it has fired, and is gone
            watched.watch = None
        if self._note(watched):
            watched.timer = asyncio.get_running_loop().call_later(LOOK_EVERY_S, self._look_again, container_id, watched)
            return
        watched.watch = self._watch(
            watched.log, inotify.MODIFY | inotify.ONESHOT, partial(self._look, container_id, watched)
        )
        if watched.watch is None:
            watched.timer = asyncio.get_running_loop().call_later(LOOK_EVERY_S, self._look_again, container_id, watched)
        elif self._length(watched) != watched.noted:  # just before we watched
            self._forget(watched.watch)
            self._look(container_id, watched)

    def _look_again(self, container_id: str, kept: _WatchedLog) -> None:
        kept.timer = None
        if is_large(kept.log, kept.limits.output_size):
            self._spawn(container_id, self._rotate(container_id, kept))
        else:
            self._look(container_id, kept)

    async def _rotate(self, container_id: str, kept: _WatchedLog) -> None:
        stop = partial(cgroups.freeze, kept.cgroup, at=self._layout)
        go_on = partial(cgroups.thaw, kept.cgroup, at=self._layout)
        try:
            if await in_thread(lambda: rotate_open(kept.log, kept.limits, stop, go_on)):
                kept.noted = 0
            else:
                log.warning("cannot rotate %s: its cgroup cannot be frozen", kept.log)
        except OSError as error:
            log.error("cannot rotate %s: %s", kept.log, error.strerror)
        if self._logs.get(container_id) is kept:
            kept.timer = asyncio.get_running_loop().call_later(LOOK_EVERY_S, self._look_again, container_id, kept)

    def _note(self, watched: _WatchedLog) -> bool:
        """Timestamp the log if its length has changed, and return whether it has."""
        if self._length(watched) == watched.noted:
            return False
        try:
            watched.noted = note_time(watched.log)
        except OSError as error:
            watched.noted = self._length(watched)  # on a full disk, only timestamps are lost
            log.error("cannot write the times of %s: %s", watched.log, error.strerror)
        return True

    @staticmethod
    def _length(kept: _WatchedLog) -> int:
        try:
            return kept.log.stat().st_size
        except OSError:
            return 0
