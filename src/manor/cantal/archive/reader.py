"""Read the archive for one query, and annotate the result with what is missing from it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from datetime import UTC, datetime
from functools import cache
from typing import Final, NamedTuple

import numpy as np

from manor.cantal.archive.archive import Archive
from manor.cantal.archive.metrics import ARCHIVED, ArchivedMetric
from manor.cantal.archive.rollup import GAP_MS, roll_up
from manor.cantal.archive.segment import Aspect, Section
from manor.cantal.compression import CorruptData
from manor.cantal.promql.arrays import Floats, Labels, Times
from manor.cantal.promql.diagnostics import Annotations
from manor.cantal.promql.syntax import NAME, Matcher, Matching

_GAPS_NAMED_MAX: Final = 3


class Piece(NamedTuple):
    """Some series over the intervals of one segment, with NaN for no sample."""

    edges: Times
    labels: list[Labels]
    values: Floats


def archived_metric(matchers: Sequence[Matcher], node: str) -> ArchivedMetric | None:
    """Return the metric that a selector names, if this node's archive can serve the selector."""
    name = next((matcher.text for matcher in matchers if matcher.name == NAME and matcher.how is Matching.EQUAL), "")
    metric = ARCHIVED.get(name)
    if metric is None or any(matcher.name == metric.summed_over for matcher in matchers):
        return None
    return metric if all(matcher.test()(node) for matcher in matchers if matcher.name == "instance") else None


class Reader:
    """The series of one selector. `check` is called for each segment, and may raise to abort."""

    def __init__(
        self,
        archive: Archive,
        metric: ArchivedMetric,
        matchers: Sequence[Matcher],
        notes: Annotations,
        check: Callable[[], None],
    ) -> None:
        self.metric = metric
        self.snapshot = archive.snapshot()
        self._node = archive.node
        self._matchers = matchers
        self._tests = [(matcher.name, cache(matcher.test())) for matcher in matchers]
        self._notes = notes
        self._check = check

    def pieces(
        self, aspect: Aspect, after: int, until: int, is_wanted: Callable[[str], bool] = lambda _name: True
    ) -> Iterator[Piece]:
        """Yield the intervals that overlap a period, with only the wanted labels."""
        for edges, section in self._sections(after, until):
            rows, labels = section.select(self._tests, is_wanted)
            if section.truncated:
                self._warn(f"archives only {self.metric.series_max} series of {self.metric.name}")
            first = int(edges[1:].searchsorted(after, "right"))
            stop = int(edges[:-1].searchsorted(until))
            if labels and first < stop:
                values = np.concatenate([block[:, first:stop] for block in section.read(aspect, rows)])
                yield Piece(edges[first : stop + 1], labels, values)

    def _sections(self, after: int, until: int) -> Iterator[tuple[Times, Section]]:
        for segment in self.snapshot.segments:
            if segment.start >= until or segment.end <= after:
                continue
            self._check()
            try:
                section = segment.section(self.metric.name)
            except (OSError, CorruptData):
                self._warn("has lost a part of this period: a file of its archive is damaged")
                continue
            if section is not None:
                yield segment.edges, section
        edges = self.snapshot.pending_edges
        if len(edges) > 1 and edges[0] < until:
            pending = roll_up(self.snapshot.view, self.metric, edges, self._matchers)
            if pending.labels:
                yield edges, Section.encode(pending)

    def note_gaps(self, after: int, until: int) -> None:
        """Annotate the result with the parts of a period in which this node recorded nothing."""
        all_edges = [self.snapshot.pending_edges, *(segment.edges for segment in self.snapshot.segments)]
        edges = np.sort(np.concatenate(all_edges), kind="stable")
        if len(edges) and after + GAP_MS < edges[0]:
            self._notes.infos[f"{self._node} has no metrics before {_format_time(edges.item(0))}"] = None
        gaps = np.flatnonzero((np.diff(edges) > GAP_MS) & (edges[1:] > after) & (edges[:-1] < until)).tolist()
        periods = [f"from {_format_time(edges.item(gap))} to {_format_time(edges.item(gap + 1))}" for gap in gaps]
        if periods:
            more = f", and in {len(periods) - _GAPS_NAMED_MAX} more periods" if len(periods) > _GAPS_NAMED_MAX else ""
            self._warn(f"has no metrics {', '.join(periods[-_GAPS_NAMED_MAX:])}{more}")

    def _warn(self, text: str) -> None:
        self._notes.warnings[f"{self._node} {text}"] = None


def _format_time(ms: int) -> str:
    return datetime.fromtimestamp(ms / 1000, UTC).strftime("%Y-%m-%d %H:%M UTC")
