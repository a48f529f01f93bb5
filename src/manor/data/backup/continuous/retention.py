"""Which snapshots of a volume's continuous backups are no longer needed. No I/O."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from manor.data.backup.continuous.model import Listing, Piece, unbroken_run
from manor.data.backup.snapshots import IncrementBackup

_HOUR_MS: Final = 3_600_000
# Each pair is an age and a period. Beyond that age, one increment is kept per period.
_THINNING: Final = ((48 * _HOUR_MS, 6 * _HOUR_MS), (3 * _HOUR_MS, _HOUR_MS))
# A superseded piece is kept for this long, because a restore may be downloading it.
_SUPERSEDED_KEPT_MS: Final = 600_000


def expired(listing: Listing, *, now: int, window_ms: int, keeps_last: bool) -> set[str]:
    """Return the ids of what no moment in the window needs. `keeps_last`: nor the last moment, however old it is."""
    horizon = now - window_ms
    streams = sorted(listing.streams().values(), key=_stream_order)
    usable = [pieces for pieces in streams if listing.bases_of(pieces)]
    # A stream may yet report a base that was just taken.
    recent = max(horizon, now - 24 * _HOUR_MS)
    kept = {base.id for base in listing.bases if base.time > recent}
    kept |= {settings.id for settings in listing.settings if settings.time > recent}
    for pieces in streams:
        is_last = keeps_last and bool(usable) and pieces is usable[-1]
        if is_last or max(piece.until for piece in pieces) > horizon:
            kept.update(_needed_of_stream(listing, pieces, horizon, now))
    kept.update(_needed_increments(listing.increments, horizon, now, keeps_last=keeps_last))
    kinds = (listing.pieces, listing.bases, listing.increments, listing.settings)
    return {snapshot.id for snapshots in kinds for snapshot in snapshots} - kept


def _stream_order(pieces: Sequence[Piece]) -> tuple[int, int]:
    return pieces[0].stream.generation, max(piece.until for piece in pieces)


def _needed_of_stream(listing: Listing, pieces: Sequence[Piece], horizon: int, now: int) -> Iterator[str]:
    bases = listing.bases_of(pieces)
    first = max((index for index, (base, _) in enumerate(bases) if base.time <= horizon), default=0)
    for _, snapshot in bases[first:]:
        yield snapshot.id
        yield from (settings.id for settings in listing.settings_after(snapshot, pieces[0].stream))
    yield from (piece.id for piece in pieces if piece.until > now - _SUPERSEDED_KEPT_MS)
    starts = [base.redo for base, _ in bases[first:]] or [min(piece.start for piece in pieces)]
    # The moments before the stream's first base are restored from the fork.
    if (fork := pieces[0].stream.fork) is not None and first == 0:
        starts.append(fork.position)
        yield from (settings.id for settings in listing.settings if settings.stream.id == pieces[0].stream.id)
    settled = [piece for piece in pieces if piece.until <= now - _SUPERSEDED_KEPT_MS]
    for start in starts:
        yield from (piece.id for piece in (*unbroken_run(pieces, start), *unbroken_run(settled, start)))


def _needed_increments(
    increments: Sequence[IncrementBackup], horizon: int, now: int, *, keeps_last: bool
) -> Iterator[str]:
    ordered = sorted(increments, key=lambda snapshot: (snapshot.generation, snapshot.sequence))
    recent = [snapshot for snapshot in ordered if snapshot.time > horizon]
    # The last increment before the retention window shows the volume as it was when the window began.
    if recent or keeps_last:
        yield from (snapshot.id for snapshot in [one for one in ordered if one.time <= horizon][-1:])
    last_in_period = {}
    for snapshot in recent:
        length = next((length for age, length in _THINNING if now - snapshot.time > age), 1)
        last_in_period[snapshot.generation, length, snapshot.time // length] = snapshot.id
    yield from last_in_period.values()
    yield from (snapshot.id for snapshot in recent if snapshot.gap_since)
    # The first increment of each content is kept, because a restore to a moment before it is refused.
    first_of_content = {snapshot.origin: snapshot for snapshot in reversed(ordered)}
    yield from (snapshot.id for snapshot in first_of_content.values() if snapshot.time > horizon)
