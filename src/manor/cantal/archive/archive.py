"""The archive's directory: append to the newest segment, write it, and delete the oldest.

One thread records, and any thread takes snapshots. The wall clock decides nothing here: files are numbered in the order
of writing, and retention counts recorded time, so a clock that is wrong by a year deletes nothing.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np

from manor.cantal.archive.metrics import ARCHIVED, ArchivedMetric
from manor.cantal.archive.rollup import RESOLUTION_MS, Rollup, concatenate, interval_edges, roll_up
from manor.cantal.archive.segment import Section, Segment
from manor.cantal.compression import CorruptData
from manor.cantal.promql.arrays import Times
from manor.cantal.store.store import Store, View
from manor.host.kernel.files import UNFINISHED, write_whole

KEEP_MS: Final = 14 * 86_400_000
BYTES_MAX: Final = 200_000_000
SEGMENT_INTERVALS: Final = 120
_SEGMENT_BYTES_MAX: Final = 1 << 20  # bounds the cost of rewriting the newest segment
_UNSAVED_MAX: Final = 3  # segments that wait in memory while the disk is full

_log = logging.getLogger(__name__)


class _State(NamedTuple):
    segments: tuple[Segment, ...]  # in the order of writing
    recorded_until: int  # a time of the store, less its `moved_ms`


@dataclass(frozen=True, slots=True)
class ArchiveSnapshot:
    """The archive at one moment, with the raw samples that it does not have yet."""

    segments: tuple[Segment, ...]
    view: View
    pending_edges: Times


class Archive:
    """The downsampled history of one store. A disk error is reported in `error`, and never raised."""

    def __init__(self, path: Path, store: Store, node: str, keep_ms: int = KEEP_MS, bytes_max: int = BYTES_MAX) -> None:
        self.node = node
        self.keep_ms = keep_ms
        self.peers: Sequence[str] = ()  # the other live nodes; set by the agent
        self.error: str | None = None
        self.errors = 0
        self._path = path
        self._store = store
        self._bytes_max = bytes_max
        self._step_ms = min(RESOLUTION_MS, store.keep_history_ms // 4)  # the store must hold the previous interval too
        self._number = 0  # of the newest file
        self._unsaved: set[Path] = set()
        segments = self._load()
        # If the clock was set back while the agent was stopped, the archive ends in the future.
        recorded_until = min(segments[-1].end, store.newest_tick) if segments else 0
        self._state = _State(segments, recorded_until - store.moved_ms)

    # -- reading -------------------------------------------------------------------------------------------------------

    @property
    def horizon(self) -> int:
        """The time before which only the archive has samples."""
        return self._store.newest_tick - self._store.keep_history_ms

    @property
    def size(self) -> int:
        return sum(segment.size for segment in self._state.segments)

    def snapshot(self) -> ArchiveSnapshot:
        segments, recorded_until = self._state
        view, moved_ms = self._store.private_view()
        newest = view.times.item(-1) if len(view.times) else 0
        edges = interval_edges(view.times, recorded_until + moved_ms, newest, self._step_ms, partial=True)
        return ArchiveSnapshot(segments, view, edges)

    def peers_between(self, start: int, end: int) -> set[str]:
        """Return the names of the other nodes that the cluster had in this period."""
        segments = [segment for segment in self._state.segments if segment.start < end and segment.end > start]
        return {peer for segment in segments for peer in segment.peers}

    # -- writing -------------------------------------------------------------------------------------------------------

    def is_due(self) -> bool:
        """Return whether the store has completed an interval that is not recorded."""
        recorded_until = self._state.recorded_until + self._store.moved_ms
        return self._store.newest_tick // self._step_ms > recorded_until // self._step_ms

    def record(self, *, last: bool = False) -> None:
        """Archive the completed intervals, or with `last` every sample."""
        view, moved_ms = self._store.private_view()
        while len(view.times):
            after = self._state.recorded_until + moved_ms
            edges = interval_edges(view.times, after, view.times.item(-1), self._step_ms, partial=last)
            edges = edges[: SEGMENT_INTERVALS // 8]  # bounds memory when there is a backlog, as after an upgrade
            if len(edges) < 2:
                return
            self.append(edges, partial(roll_up, view, edges=edges), moved_ms)

    def append(self, edges: Times, rollup_of: Callable[[ArchivedMetric], Rollup], moved_ms: int = 0) -> None:
        """Add intervals to the newest segment, or start another one, and save it."""
        segments = self._state.segments
        extended = segments[-1] if segments and _can_extend(segments[-1], edges) else None
        sections = {}
        for metric in ARCHIVED.values():
            rollup = rollup_of(metric)
            if extended is not None:
                rollup = concatenate(_rollup_in(extended, metric), rollup)
            if rollup.labels:
                sections[metric.name] = Section.encode(rollup)
        if extended is None:
            self._number += 1
            segment = Segment.encode(self._path / f"{self._number:08d}.segment", edges, sections, self.peers)
        else:
            segments = segments[:-1]
            peers = sorted({*extended.peers, *self.peers})
            segment = Segment.encode(extended.path, np.append(extended.edges, edges[1:]), sections, peers)
        self._unsaved.add(segment.path)
        self._state = _State(self._retained((*segments, segment)), segment.end - moved_ms)
        self._save()
        self._release_memory()

    def _retained(self, segments: tuple[Segment, ...]) -> tuple[Segment, ...]:
        recorded_ms = size = count = 0
        for segment in reversed(segments):
            size += segment.size
            if count and (recorded_ms >= self.keep_ms + self._store.keep_history_ms or size > self._bytes_max):
                break
            recorded_ms += segment.end - segment.start
            count += 1
        return segments[-count:]

    def _save(self) -> None:
        segments = self._state.segments
        try:
            self._path.mkdir(mode=0o700, exist_ok=True)
            for path in self._files():  # first, because it makes room on a full disk
                if path.name < segments[0].path.name:
                    path.unlink()
            for segment in segments:
                if segment.content is not None and segment.path in self._unsaved:
                    write_whole(segment.path, segment.content, mode=0o600, durable=True)
                    self._unsaved.remove(segment.path)
        except OSError as error:
            self.report(error)
        else:
            self.error = None

    def report(self, error: Exception) -> None:
        """Count a failure to record, and log the first of a run."""
        if self.error is None:
            _log.warning("archive.failed directory=%s %r", self._path, error)
        self.error = str(error)
        self.errors += 1

    def _release_memory(self) -> None:
        """Drop the content of finished segments. One that could not be saved in time keeps what its file has."""
        *finished, newest = self._state.segments
        abandoned = sorted(self._unsaved)[:-_UNSAVED_MAX]
        self._unsaved.difference_update(abandoned)
        segments = []
        for segment in finished:
            if segment.content is None or segment.path in self._unsaved:
                segments.append(segment)
            elif segment.path in abandoned:
                with contextlib.suppress(OSError, CorruptData):
                    segments.append(Segment.open(segment.path))
            else:
                segments.append(replace(segment, content=None))
        self._state = self._state._replace(segments=(*segments, newest))

    def _files(self) -> list[Path]:
        return sorted(self._path.glob("[0-9]" * 8 + ".segment"))

    def _load(self) -> tuple[Segment, ...]:
        """Read every file's head. An unreadable file stays until it is the oldest."""
        segments = []
        try:
            for path in self._files():
                self._number = int(path.stem)
                try:
                    segments.append(Segment.open(path))
                except (OSError, CorruptData) as error:
                    _log.warning("archive.segment_skipped file=%s %s", path, error)
            for path in self._path.glob(f"{UNFINISHED}*"):
                path.unlink()  # left by a crash
        except OSError as error:
            self.report(error)
        return tuple(segments)


def _can_extend(segment: Segment, edges: Times) -> bool:
    """A restart, a clock step and a full segment each start a new one."""
    has_room = len(segment.edges) <= SEGMENT_INTERVALS and segment.size < _SEGMENT_BYTES_MAX
    return has_room and segment.content is not None and segment.end == edges.item(0)


def _rollup_in(segment: Segment, metric: ArchivedMetric) -> Rollup:
    section = segment.section(metric.name)
    nothing = np.empty((0, len(segment.edges) - 1))
    return Rollup([], nothing, nothing) if section is None else section.decode()
