"""Keep a summary of what the repository can restore of this node's volumes, because verwalter cannot read it."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from typing import Final

import msgspec

from manor.backup.continuous import moments
from manor.backup.continuous.jobs import Job, Outcome
from manor.backup.continuous.repository import list_continuous
from manor.backup.node import Node
from manor.model.backup_status import Continuity
from manor.volumes.pin import RestorableSpan

_SPANS_MAX: Final = 8  # of a volume; each is sent to every node
_LISTINGS_APART_S: Final = 10.0
_RETRY_AFTER_S: Final = 60.0


@dataclass(frozen=True, slots=True)
class Progress:
    """How far a volume's continuous backup is."""

    source: str  # what its snapshots belong to now: the id of its stream, or for increments its own
    continuity: Continuity


class _Span(msgspec.Struct, frozen=True, kw_only=True):
    since: int
    until: int
    is_wal: bool
    source: str


class SpanSummary:
    """Lists the repository in a child process, and only when a span has begun or ended, or may have expired."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._job = Job(Outcome[dict[str, list[_Span]]])
        self._spans: dict[str, list[_Span]] | None = None
        self._listed: Mapping[str, Progress] = {}  # as it was when the last listing began
        self._is_outdated = False
        self._earlier = _earlier_spans(node)

    def expire(self) -> None:
        """List the repository again, because old snapshots were deleted."""
        self._is_outdated = True

    def tick(self, volumes: Mapping[str, Progress]) -> None:
        if (outcome := self._job.collect()) is not None:
            self._job.wait_for(_RETRY_AFTER_S if outcome.result is None else _LISTINGS_APART_S)
            if outcome.result is None:
                self._is_outdated = True
            else:
                self._spans = outcome.result
            if outcome.failure is not None:
                print(f"<4>cannot list the continuous backups: {outcome.failure.text}", file=sys.stderr, flush=True)
        has_changed = any(self._has_changed(key, progress) for key, progress in volumes.items())
        if volumes and self._job.is_due and (self._is_outdated or has_changed):
            self._listed = volumes
            self._is_outdated = False
            self._job.start(partial(_list_spans, self._node))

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


def _list_spans(node: Node) -> dict[str, list[_Span]]:
    """Return the latest spans of each of this cluster's volumes."""
    cluster = node.config().cluster
    listing = list_continuous(node.restic())
    sources = {piece.id: piece.stream.id for piece in listing.pieces}
    sources |= {increment.id: increment.volume_id for increment in listing.increments}
    found: dict[str, list[_Span]] = {}
    for span in moments.spans(listing):
        if span.cluster == cluster:
            source = next(sources[id] for id in span.snapshot_ids if id in sources)
            summary = _Span(since=span.since, until=span.until, is_wal=span.is_wal, source=source)
            found.setdefault(span.volume, []).append(summary)
    return {key: spans[-_SPANS_MAX:] for key, spans in found.items()}
