"""Find out what the repository can restore of this node's volumes.

That is checked against what the node has stored, and summarised for verwalter, which cannot read the repository.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import Final

import msgspec

from manor.data.backup.continuous import moments
from manor.data.backup.continuous.jobs import Job, Outcome
from manor.data.backup.continuous.model import Listing, Piece
from manor.data.backup.continuous.repository import list_continuous
from manor.data.backup.node import Node
from manor.host.journal import log
from manor.model.backup_status import BackupFailure, Continuity
from manor.model.volumes.pin import RestorableSpan

# The spans of a volume are limited, because each is sent to every node.
_SPANS_MAX: Final = 8
_LISTINGS_APART_S: Final = 10.0
_RETRY_AFTER_S: Final = 30.0
_CHECK_EVERY_S: Final = 300.0


@dataclass(frozen=True, slots=True)
class Progress:
    """How far a volume's continuous backup is."""

    # New snapshots belong to this id: that of the stream, or for increments that of the volume.
    source: str
    continuity: Continuity
    # The repository must be able to restore this much: the end of a stream, or the number of an increment.
    stored: Piece | int | None = None


class _Span(msgspec.Struct, frozen=True, kw_only=True):
    since: int
    until: int
    is_wal: bool
    source: str


class _Found(msgspec.Struct, frozen=True, kw_only=True):
    spans: dict[str, list[_Span]]
    # The repository cannot restore these volumes as far as their `Progress.stored` says.
    lost: list[str]


class SpanSummary:
    """Lists the repository in a child process: every few minutes, and when a span has begun, ended or expired.

    Attributes:
        failure: why the repository could not be listed, twice in a row.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self.failure: BackupFailure | None = None
        self._job = Job(Outcome[_Found])
        self._has_failed = False
        self._check_at = 0.0
        # This maps each volume in `_Found.lost` to its `Progress.source`.
        self._lost: dict[str, str] = {}
        self._spans: dict[str, list[_Span]] | None = None
        # This is the progress as it was when the last listing began.
        self._listed: Mapping[str, Progress] = {}
        self._earlier = _earlier_spans(node)

    def expire(self) -> None:
        """List the repository again, because old snapshots were deleted."""
        self._check_at = 0.0

    def tick(self, volumes: Mapping[str, Progress]) -> None:
        if (outcome := self._job.collect()) is not None:
            self._job.wait_for(_RETRY_AFTER_S if outcome.result is None else _LISTINGS_APART_S)
            self.failure = outcome.failure if self._has_failed else None
            self._has_failed = outcome.result is None
            if outcome.result is not None:
                self._spans = outcome.result.spans
                self._lost = {key: self._listed[key].source for key in outcome.result.lost}
            if outcome.failure is not None:
                log.warning("cannot list the continuous backups: %s", outcome.failure.text)
        has_changed = any(self._has_changed(key, progress) for key, progress in volumes.items())
        is_wanted = has_changed or self._has_failed or time.monotonic() >= self._check_at
        if volumes and self._job.is_due and is_wanted:
            self._listed = volumes
            self._check_at = time.monotonic() + _CHECK_EVERY_S
            self._job.start(partial(_examine, self._node, volumes))

    def take_loss(self, key: str, progress: Progress) -> bool:
        """Return once that the repository cannot restore what a volume has stored."""
        return self._lost.pop(key, None) == progress.source

    def spans_of(self, key: str, progress: Progress) -> tuple[RestorableSpan, ...]:
        """Return a volume's latest spans, oldest first. The one that still grows has no end."""
        if self._spans is None:
            return self._earlier.get(key, ())
        growing = self._growing_span(key, progress)
        return tuple(
            RestorableSpan(since=span.since, until=None if span is growing else span.until, is_wal=span.is_wal)
            for span in self._spans.get(key, ())
        )

    def _has_changed(self, key: str, progress: Progress) -> bool:
        listed = self._listed.get(key)
        if listed is None or listed.source != progress.source:
            return True
        has_advanced = listed.continuity.protected_until != progress.continuity.protected_until
        return has_advanced and self._growing_span(key, progress) is None

    def _growing_span(self, key: str, progress: Progress) -> _Span | None:
        if self._spans is None or progress.continuity.protected_until is None:
            return None
        wanted = progress.continuity.is_wal, progress.source
        return next((span for span in reversed(self._spans.get(key, [])) if (span.is_wal, span.source) == wanted), None)


def _earlier_spans(node: Node) -> dict[str, tuple[RestorableSpan, ...]]:
    """Return what an earlier process knew of this repository, which serves while that is unreachable."""
    since = node.follow_repository().since
    return {
        key: status.continuity.closed_spans()
        for key, status in node.statuses().items()
        if status.continuity is not None and status.continuity.covered_until > since
    }


def _examine(node: Node, volumes: Mapping[str, Progress]) -> _Found:
    listing = list_continuous(node.restic())
    lost = [key for key, progress in volumes.items() if _lacks(listing.of_volume(key), progress.stored)]
    return _Found(spans=_latest_spans(listing, node.config().cluster), lost=lost)


def _lacks(listing: Listing, stored: Piece | int | None) -> bool:
    if isinstance(stored, Piece):
        return not moments.can_restore(listing, stored)
    return stored is not None and all(increment.sequence != stored for increment in listing.increments)


def _latest_spans(listing: Listing, cluster: str) -> dict[str, list[_Span]]:
    """Return the latest spans of each of a cluster's volumes."""
    sources = {piece.id: piece.stream.id for piece in listing.pieces}
    sources |= {increment.id: increment.volume_id for increment in listing.increments}
    found: dict[str, list[_Span]] = {}
    for span in moments.spans(listing):
        if span.cluster == cluster:
            source = next(sources[id] for id in span.snapshot_ids if id in sources)
            summary = _Span(since=span.since, until=span.until, is_wal=span.is_wal, source=source)
            found.setdefault(span.volume, []).append(summary)
    return {key: spans[-_SPANS_MAX:] for key, spans in found.items()}
