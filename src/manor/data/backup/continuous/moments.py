"""Which moments the continuous backups can restore. No I/O.

A restore's plan chooses among backups. So each stream is turned into one: its base, with the WAL to replay, dated at
the moment that it reaches. The rules on stale copies, clusters and generations then apply as to any other.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise, zip_longest
from typing import NamedTuple

from msgspec.structs import replace

from manor.data.backup.continuous.model import Base, Fork, Listing, Piece, Stream, unbroken_run
from manor.data.backup.model import END_OF_TIME_MS
from manor.data.backup.snapshots import BackupSnapshot, BaseBackup, IncrementBackup, Replay, ReplayedBase
from manor.model.volumes.pin import Arrival


@dataclass(frozen=True, slots=True, kw_only=True)
class Span:
    """A time in which a volume can be restored to any moment, or to within minutes."""

    volume: str
    cluster: str
    since: int
    until: int
    is_wal: bool
    # This is the id of the span's stream, or of its first increment.
    id: str
    snapshot_ids: Sequence[str]
    # A restore to a later moment may get outdated settings, and its plan says so.
    settings_lost_after: int | None = None


class _Reach(NamedTuple):
    """How far a stream gets from a base. `latest` exceeds `until` only if the node's clock was set back."""

    base: Base
    snapshot: BaseBackup
    until: int
    latest: int
    # This is a position in the WAL, not a time.
    end: int
    # `Piece` explains this field.
    settings_until: int | None
    # This snapshot holds the settings at the start, if they differ from those of the base.
    settings: str = ""
    # `Replay` explains this field.
    parent: Replay | None = None


def candidates(listing: Listing, at: int | None) -> list[BackupSnapshot]:
    """Return the increments, and each stream as a backup at the time `at`, or as near before it as the stream gets."""
    found: list[BackupSnapshot] = list(listing.increments)
    for pieces in listing.streams().values():
        usable = [reach for reach in _usable_bases(listing, pieces) if at is None or reach.base.time <= at]
        if usable:
            best = max(usable, key=lambda reach: (reach.until if at is None else min(reach.until, at), reach.base.end))
            found.append(_as_backup(listing, pieces[0].stream, best, at))
    return found


def _as_backup(listing: Listing, stream: Stream, reach: _Reach, at: int | None) -> ReplayedBase:
    """Return a base with its replay, which ends where it is planned, whatever is uploaded afterwards."""
    moment = None if at is None or at == END_OF_TIME_MS else min(at, reach.latest)
    settings, settings_until = _settings_at(listing, stream, reach, END_OF_TIME_MS if moment is None else moment)
    replay = Replay(
        stream=stream.id,
        redo=reach.base.redo,
        consistent=reach.base.end,
        base_time=reach.snapshot.time,
        moment=moment,
        end=reach.end,
        settings=settings,
        settings_until=settings_until,
        parent=reach.parent,
    )
    return ReplayedBase(**reach.snapshot.facts(time=reach.until if at is None else min(at, reach.until)), replay=replay)


def _settings_at(listing: Listing, stream: Stream, reach: _Reach, moment: int) -> tuple[str, int | None]:
    """Return the id of the settings to put over a base, and until when they are known if that is before the moment."""
    changes = listing.settings_after(reach.snapshot, stream)
    last = next((one for one in reversed(changes) if one.time <= moment), None)
    following = next((one for one in changes if one.time > moment), None)
    since = reach.snapshot.time if last is None else last.time
    known_until = reach.settings_until if following is None else following.unchanged_until
    if since in _last_before_losses(listing, stream, reach):
        known_until = since
    is_known = known_until is None or known_until >= moment
    return reach.settings if last is None else last.id, None if is_known else max(known_until or 0, since)


def _last_before_losses(listing: Listing, stream: Stream, reach: _Reach) -> list[int]:
    """Return the times of the base or saved settings whose next change the repository has lost, oldest first."""
    saved = [reach.snapshot.time, *(settings.time for settings in listing.settings_after(reach.snapshot, stream))]
    reported = {piece.settings_at for piece in listing.pieces if piece.stream.id == stream.id}
    periods = pairwise((*saved, END_OF_TIME_MS))
    return [since for since, until in periods if any(since < time < until for time in reported)]


def with_all_wal(planned: ReplayedBase, listing: Listing) -> ReplayedBase:
    """Return a planned replay with all that a later listing has of its stream."""
    pieces = listing.streams().get(planned.replay.stream, [])
    for reach in _usable_bases(listing, pieces):
        if reach.snapshot.id == planned.id and reach.end > planned.replay.end:
            longer = _as_backup(listing, pieces[0].stream, reach, None)
            return replace(planned, time=longer.time, replay=longer.replay)
    return planned


def beginnings(listing: Listing) -> Iterator[BackupSnapshot]:
    """Yield the increments, and each usable base dated at the first moment that it can restore."""
    yield from listing.increments
    for pieces in listing.streams().values():
        for reach in _usable_bases(listing, pieces):
            yield replace(reach.snapshot, time=reach.base.time)


def before_departures(
    listing: Listing, at: int | None, arrivals: Mapping[str, Sequence[Arrival]]
) -> Iterator[BackupSnapshot]:
    """Yield each stream that went on after its volume had left that node, as a backup of its last moment there.

    Such a stream is stale as a whole, but not up to then. `arrivals` are by volume, of the cluster that has it now.
    """
    seen = _seen_arrivals(listing)
    for pieces in listing.streams().values():
        stream = pieces[0].stream
        departure = _departure(stream, [*seen[stream.volume, stream.cluster], *arrivals.get(stream.volume, ())])
        went_on = departure is not None and any(piece.until >= departure for piece in pieces)
        if departure is not None and went_on and (at is None or departure <= at):
            yield from candidates(replace(listing, pieces=pieces, increments=[]), departure - 1)


def _seen_arrivals(listing: Listing) -> defaultdict[tuple[str, str], set[Arrival]]:
    """Return on which nodes the snapshots show each volume, by volume and cluster."""
    seen = defaultdict(set)
    for snapshot in (*listing.bases, *listing.increments):
        seen[snapshot.volume, snapshot.cluster].add(Arrival(host=snapshot.node, generation=snapshot.generation))
    return seen


def _departure(stream: Stream, arrivals: Iterable[Arrival]) -> int | None:
    """Return the first generation after a stream's own in which its volume was on another node."""
    elsewhere = (arrival.generation for arrival in arrivals if arrival.host != stream.node)
    return min((generation for generation in elsewhere if generation > stream.generation), default=None)


def reaches_position(listing: Listing, pieces: Sequence[Piece], position: int) -> bool:
    """Return whether a stream leads from one of its bases to a position in the WAL."""
    return any(reach.end >= position for reach in _usable_bases(listing, pieces))


def can_restore(listing: Listing, piece: Piece) -> bool:
    """Return whether a base leads to the end of a piece, with the settings of then."""
    stream = piece.stream
    reaches = (
        reach for reach in _usable_bases(listing, listing.streams().get(stream.id, [])) if reach.end >= piece.end
    )
    reported = replace(listing, pieces=[piece])
    return any(not _last_before_losses(reported, stream, reach) for reach in reaches)


def _usable_bases(listing: Listing, pieces: Sequence[Piece]) -> list[_Reach]:
    """Return the bases that the stream makes consistent, oldest first. Its parent's may be the first."""
    own = _own_bases(listing, pieces)
    inherited = _inherited_base(listing, pieces, own[0].snapshot) if own else None
    return own if inherited is None else [inherited, *own]


def _own_bases(listing: Listing, pieces: Sequence[Piece]) -> list[_Reach]:
    reaches = (_reach_from(base, snapshot, pieces) for base, snapshot in listing.bases_of(pieces))
    return [reach for reach in reaches if reach is not None]


def _reach_from(base: Base, snapshot: BaseBackup, pieces: Sequence[Piece]) -> _Reach | None:
    run = unbroken_run(pieces, base.redo)
    if not run or run[-1].end < base.end:
        return None
    until = max(run[-1].until, base.time)
    latest = max(until, *(piece.until for piece in run))
    return _Reach(base, snapshot, until, latest, run[-1].end, run[-1].settings_until)


def _inherited_base(listing: Listing, pieces: Sequence[Piece], first: BaseBackup) -> _Reach | None:
    """Return the restored content that a stream began with as a base, while the repository has all its parts.

    It has the files of the parent's base, and describes the volume as the stream's `first` own base does.
    """
    stream = pieces[0].stream
    if (fork := stream.fork) is None or fork.settings not in ("", *(one.id for one in listing.settings)):
        return None
    if (parent := _replay_to_fork(listing, stream, fork)) is None:
        return None
    base = Base(id=fork.base, redo=fork.position, end=fork.checkpoint + 1, time=fork.time)
    reach = _reach_from(base, replace(first, id=fork.base, time=fork.staged_at, release=fork.release), pieces)
    return None if reach is None else reach._replace(settings=fork.settings, parent=parent)


def _replay_to_fork(listing: Listing, stream: Stream, fork: Fork) -> Replay | None:
    """Return the parent's part of a replay. A parent of another volume does not count: it expires by other rules."""
    pieces = [piece for piece in listing.pieces if piece.stream.id == fork.stream]
    if not pieces or _volume_of(pieces[0].stream) != _volume_of(stream):
        return None
    for reach in _own_bases(listing, pieces):
        if reach.snapshot.id == fork.base and reach.end >= fork.position:
            return Replay(stream=fork.stream, redo=reach.base.redo, consistent=reach.base.end, end=fork.position)
    return None


def _volume_of(stream: Stream) -> tuple[str, str, str]:
    return stream.cluster, stream.volume, stream.volume_id


def spans(listing: Listing) -> list[Span]:
    """Return the spans of all volumes, oldest first. What lies between two of a volume is a gap."""
    found = []
    seen = _seen_arrivals(listing)
    for pieces in listing.streams().values():
        stream = pieces[0].stream
        ids = [piece.id for piece in pieces] + [snapshot.id for _, snapshot in listing.bases_of(pieces)]
        first_by_end: dict[int, _Reach] = {}
        departure = _departure(stream, seen[stream.volume, stream.cluster])
        for reach in _usable_bases(listing, pieces):
            end = departure if departure is not None and reach.base.time < departure < reach.until else reach.until
            first_by_end.setdefault(end, reach)
        found += [
            Span(
                volume=stream.volume,
                cluster=stream.cluster,
                since=first.base.time,
                until=until,
                is_wal=True,
                id=stream.id[:8],
                snapshot_ids=ids,
                settings_lost_after=next(iter(_last_before_losses(listing, stream, first)), None),
            )
            for until, first in first_by_end.items()
        ]
    increments: dict[tuple[str, str, str], list[IncrementBackup]] = {}
    for snapshot in sorted(listing.increments, key=lambda snapshot: (snapshot.generation, snapshot.sequence)):
        increments.setdefault((snapshot.volume, snapshot.cluster, snapshot.volume_id), []).append(snapshot)
    for own in increments.values():
        found += _spans_of_increments(own)
    return sorted(found, key=lambda span: (span.since, span.volume))


def _spans_of_increments(increments: Sequence[IncrementBackup]) -> Iterator[Span]:
    """Yield the spans of one volume's increments, which are in their order. A delay or new content ends one."""
    run: list[IncrementBackup] = []
    for snapshot, following in zip_longest(increments, increments[1:]):
        run.append(snapshot)
        is_last = following is None or following.origin > snapshot.generation
        current_until = 0 if following is None else following.gap_since
        if is_last or current_until >= snapshot.time:
            yield Span(
                volume=snapshot.volume,
                cluster=snapshot.cluster,
                since=run[0].time,
                until=snapshot.time if is_last else current_until,
                is_wal=False,
                id=run[0].id[:8],
                snapshot_ids=[member.id for member in run],
            )
            run = []
