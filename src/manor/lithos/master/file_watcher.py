"""Watch container logs, to timestamp and rotate them, and `life` files, to notice restarts in place.

Readers merge logs by these timestamps, so each write gets one at once, later than that of any earlier write. A log
that exceeds its share of the node's rate gets fewer, and the lines between two share the second. A quiet container
costs nothing. When inotify's limits are exhausted, files are polled every 2 s.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final

from manor.host.kernel import cgroups, inotify
from manor.host.lithos_files.output import JOURNAL
from manor.host.lithos_files.sandbox import SandboxConfig
from manor.host.lithos_files.state import Record
from manor.lithos.instance.late_log import awaits_log, hand_over_log
from manor.lithos.instance.log_rotation import is_large, note_time, rotate_open
from manor.lithos.log import log
from manor.lithos.master.threads import in_thread

LOOK_EVERY_S: Final = 2.0
LIFE_EVERY_S: Final = 0.1
_LOG_STAMPS_PER_S: Final = 20
_NODE_STAMPS_PER_S: Final = 200
# A log may use the timestamps of so many quiet seconds at once.
_BURST_S: Final = 10.0
# A timestamp may be this far ahead of the clock, to keep the writes of one millisecond in order.
_AHEAD_MAX_MS: Final = 10


@dataclass(slots=True)
class _WatchedLog:
    """The log of one container that runs."""

    log: Path
    limits: SandboxConfig
    cgroup: str
    watch: int | None = None
    checked_length: int = -1
    # This schedules the next check while there is no watch.
    timer: asyncio.TimerHandle | None = None
    # This is in the past while the log has timestamps saved up.
    next_stamp_at: float = -math.inf


class FileWatcher:
    """Watches the files of all running containers. `spawn` starts a background task for a container id."""

    def __init__(self, layout: cgroups.Layout, spawn: Callable[[str, Coroutine[Any, Any, None]], None]) -> None:
        self._layout = layout
        self._spawn = spawn
        self._watches: inotify.Watches | None = None
        self._has_logged_failure = False
        self._callbacks_by_watch: dict[int, Callable[[], None]] = {}
        self._logs: dict[str, _WatchedLog] = {}
        self._life_file_watches: dict[str, int | asyncio.TimerHandle] = {}
        self._checks_of_grown_logs: dict[str, asyncio.TimerHandle] = {}
        self._last_stamp_ms = 0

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
        watch = self._life_file_watches.pop(container_id, None)
        if isinstance(watch, asyncio.TimerHandle):
            watch.cancel()
        elif watch is not None:
            self._forget(watch)
        if (size_check := self._checks_of_grown_logs.pop(container_id, None)) is not None:
            size_check.cancel()
        if (kept := self._logs.pop(container_id, None)) is not None:
            self._look_away(kept)
            self._note(kept)

    def close(self) -> None:
        """Stop watching all containers."""
        for container_id in [*self._logs, *self._life_file_watches]:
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
            if not self._has_logged_failure:
                log.error("cannot watch %s: %s; see fs.inotify in sysctl", path, error.strerror)
            self._has_logged_failure = True
            return None
        self._callbacks_by_watch[number] = then
        return number

    def _forget(self, watch: int) -> None:
        assert self._watches is not None
        self._watches.remove(watch)
        self._callbacks_by_watch.pop(watch, None)

    def _changed(self) -> None:
        assert self._watches is not None
        for number in self._watches.read_in_order():
            if (then := self._callbacks_by_watch.get(number)) is not None:
                then()

    def _watch_life(self, container_id: str, life: Path, changed: Callable[[], None]) -> None:
        """Watch a `life` file, rate-limited because a process may be crash-looping."""
        loop = asyncio.get_running_loop()

        def fired() -> None:
            self._callbacks_by_watch.pop(watch or 0, None)
            self._life_file_watches[container_id] = loop.call_later(LIFE_EVERY_S, again)
            changed()

        def again() -> None:
            self._watch_life(container_id, life, changed)
            changed()

        watch = self._watch(life, inotify.MODIFY | inotify.ONESHOT, fired)
        self._life_file_watches[container_id] = watch or loop.call_later(LOOK_EVERY_S, again)

    def _look(self, container_id: str, watched: _WatchedLog) -> None:
        """Timestamp the log if it has grown, and wait for its next write or until it may have another timestamp."""
        self._look_away(watched)
        look_again = partial(self._look, container_id, watched)
        delay_s = 0.0
        if self._note(watched):
            self._check_size_later(container_id, watched)
            delay_s = self._count_stamp(watched)
        if delay_s <= 0:
            watched.watch = self._watch(watched.log, inotify.MODIFY | inotify.ONESHOT, look_again)
            if watched.watch is None:
                delay_s = LOOK_EVERY_S
            # The log may have grown just before the watch was added.
            elif self._length(watched) == watched.checked_length:
                return
        watched.timer = asyncio.get_running_loop().call_later(delay_s, look_again)

    def _look_away(self, watched: _WatchedLog) -> None:
        if watched.watch is not None:
            self._forget(watched.watch)
        if watched.timer is not None:
            watched.timer.cancel()
        watched.watch = watched.timer = None

    def _count_stamp(self, watched: _WatchedLog) -> float:
        """Count a timestamp against the log's rate, and return the seconds until it may have the next."""
        now = asyncio.get_running_loop().time()
        interval_s = max(1 / _LOG_STAMPS_PER_S, len(self._checks_of_grown_logs) / _NODE_STAMPS_PER_S)
        watched.next_stamp_at = max(watched.next_stamp_at, now - _BURST_S) + interval_s
        return watched.next_stamp_at - now

    def _check_size_later(self, container_id: str, watched: _WatchedLog) -> None:
        def check() -> None:
            del self._checks_of_grown_logs[container_id]
            if is_large(watched.log, watched.limits.output_size):
                # The rotation writes to the `.times` file.
                self._look_away(watched)
                self._spawn(container_id, self._rotate(container_id, watched))

        if container_id not in self._checks_of_grown_logs:
            self._checks_of_grown_logs[container_id] = asyncio.get_running_loop().call_later(LOOK_EVERY_S, check)

    async def _rotate(self, container_id: str, kept: _WatchedLog) -> None:
        stop = partial(cgroups.freeze, kept.cgroup, at=self._layout)
        go_on = partial(cgroups.thaw, kept.cgroup, at=self._layout)
        try:
            if await in_thread(lambda: rotate_open(kept.log, kept.limits, stop, go_on)):
                kept.checked_length = 0
            else:
                log.warning("cannot rotate %s: its cgroup cannot be frozen", kept.log)
        except OSError as error:
            log.error("cannot rotate %s: %s", kept.log, error.strerror)
        if self._logs.get(container_id) is kept:
            self._check_size_later(container_id, kept)
            self._look(container_id, kept)

    def _note(self, watched: _WatchedLog) -> bool:
        """Timestamp the log if its length has changed, and return whether it has."""
        if self._length(watched) == watched.checked_length:
            return False
        now_ms = time.time_ns() // 1_000_000
        self._last_stamp_ms = max(now_ms, min(self._last_stamp_ms + 1, now_ms + _AHEAD_MAX_MS))
        try:
            watched.checked_length = note_time(watched.log, self._last_stamp_ms)
        except OSError as error:
            # On a full disk, only timestamps are lost.
            watched.checked_length = self._length(watched)
            log.error("cannot write the times of %s: %s", watched.log, error.strerror)
        return True

    @staticmethod
    def _length(kept: _WatchedLog) -> int:
        try:
            return kept.log.stat().st_size
        except OSError:
            return 0
