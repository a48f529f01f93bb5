"""The part of `manor backup list` that shows which moments can be restored."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import groupby

from manor.data.backup.continuous.moments import Span
from manor.data.backup.history import format_time
from manor.data.volume_operations.release_times import has_predecessor
from manor.deploy.client.tables import span_ms
from manor.model.backup_status import Continuity, VolumeBackupStatus
from manor.model.views.events import Period

_RELEASES_NAMED = 10
# The listed times are whole seconds, in which a shorter gap does not show.
_GAP_MIN_MS = 1_000


def span_document(span: Span, place: str) -> dict[str, object]:
    method = "wal" if span.is_wal else "increments"
    identity = {"id": span.id, "volume": span.volume, "cluster": span.cluster}
    return {**identity, "method": method, "since": span.since, "time": span.until, "place": place}


def describe_spans(
    spans: Sequence[Span],
    cluster: str,
    statuses: Mapping[str, VolumeBackupStatus],
    periods_of: Callable[[str], Mapping[str, Sequence[Period]]],
) -> Iterator[str]:
    """Yield a paragraph for each project: its volumes' spans and gaps, and the releases in them."""
    continuities = {key: status.continuity for key, status in statuses.items() if status.continuity is not None}
    keys = sorted({*continuities, *(span.volume for span in spans)})
    for project, own_keys in groupby(keys, lambda key: key.partition("/")[0]):
        yield ""
        yield f"{project}: moments for `manor backup restore --at`"
        for key in own_keys:
            own = [span for span in spans if span.volume == key]
            yield from _describe_volume(key, own, cluster, continuities.get(key))
        beginnings = [span.since for span in spans if span.volume.startswith(f"{project}/") and span.cluster == cluster]
        if beginnings:
            yield from _describe_releases(periods_of(project), min(beginnings))


def _describe_volume(key: str, spans: Sequence[Span], cluster: str, continuity: Continuity | None) -> Iterator[str]:
    own = [span for span in spans if span.cluster == cluster]
    is_current = continuity is not None and continuity.protected_until is not None and continuity.failure is None
    covered_until = None
    for span in spans:
        until = span.until
        if is_current and continuity is not None and own and span is own[-1] and _is_growing(span, continuity):
            until = max(until, continuity.protected_until or 0)
        if span.cluster == cluster and covered_until is not None and span.since - covered_until >= _GAP_MIN_MS:
            yield f"  {key}  gap of {span_ms(span.since - covered_until)}"
        origin = "" if span.cluster == cluster else f", cluster {span.cluster[:8]}"
        grain = "any moment" if span.is_wal else "every few minutes"
        first, last = format_time(span.since), format_time(until)
        moments = f"only the moment {first}" if first == last else f"{first} to {last}, {grain}"
        yield f"  {key}  {moments}{origin}"
        if span.settings_lost_after is not None:
            risk = f"moments after {format_time(span.settings_lost_after)} may get older settings"
            yield f"  {key}  {risk}, because the repository has lost a change"
        if span.cluster == cluster:
            covered_until = max(until, covered_until or 0)
    if continuity is not None and continuity.obstacle:
        yield f"  {key}  is not backed up with each write: {continuity.obstacle}"
    elif not own:
        yield f"  {key}  none yet; its first continuous backup is to come"


def _is_growing(span: Span, continuity: Continuity) -> bool:
    """Return whether the node still adds to this span, and not to one that began after the repository was listed."""
    return any(one.until is None and one.since <= span.until for one in continuity.spans)


def _describe_releases(periods: Mapping[str, Sequence[Period]], since: int) -> Iterator[str]:
    starts = sorted((own[0].since, version) for version, own in periods.items() if own[0].since > since)
    for began, version in starts[-_RELEASES_NAMED:]:
        if has_predecessor(version, periods):
            yield f"  --before {version}  is {format_time(began)}"
