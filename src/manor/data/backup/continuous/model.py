"""What the repository has of the continuous backups. Times are ms since 1970, and positions are PostgreSQL's LSNs."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from manor.data.backup.snapshots import BaseBackup, IncrementBackup, SnapshotRecord


def segment_name(timeline: int, position: int, segment_bytes: int) -> str:
    return f"{timeline:08X}{position >> 32:08X}{position % (1 << 32) // segment_bytes:08X}"


class Fork(msgspec.Struct, frozen=True, kw_only=True):
    """Where a restore has begun a stream's timeline. The base and WAL that it has used also lead into that stream."""

    # This is the id of the parent stream. `base` and `settings` are ids of its snapshots.
    stream: str
    base: str
    settings: str
    # The WAL before this position belongs to the parent.
    position: int
    # This is the last checkpoint before the restored data was swapped in.
    checkpoint: int
    staged_at: int
    # The restored data was swapped in at this time.
    time: int = 0
    # The restored data has been through the migrations of this release.
    release: str = ""


class Stream(msgspec.Struct, frozen=True, kw_only=True):
    """An unbroken run of the WAL of one copy of a database. Any doubt about that begins a new stream."""

    id: str
    volume: str
    cluster: str
    volume_id: str
    generation: int
    node: str
    # This is the repository's id, or its location if the id is unknown.
    repository: str
    # The data directory is given relative to the volume.
    directory: str
    # The id is stored as text, because JSON readers round 64-bit numbers.
    system_id: str
    timeline: int
    segment_bytes: int
    page_bytes: int
    # This is set if a restore has begun the stream.
    fork: Fork | None = None

    def segment_start(self, position: int) -> int:
        return position - position % self.segment_bytes

    def segment_name(self, position: int) -> str:
        return segment_name(self.timeline, position, self.segment_bytes)

    def position_of(self, name: str) -> int:
        return (int(name[8:16], 16) << 32) + int(name[16:24], 16) * self.segment_bytes


class Base(msgspec.Struct, frozen=True, kw_only=True):
    """What a stream knows about a base that was completed."""

    # This is the id of the base's snapshot, which may be abbreviated.
    id: str
    # Replay begins at the position `redo`. The data is consistent from the position `end` and from `time` on.
    redo: int
    end: int
    time: int


class Piece(msgspec.Struct, frozen=True, kw_only=True):
    """A part of a stream. Its files lack the zeros at the end of a segment."""

    # This is the id of the piece's snapshot.
    id: str = ""
    stream: Stream
    start: int
    end: int
    # Up to `end`, the stream holds everything that the server had written at this time.
    until: int = 0
    # These are the stream's recent bases.
    bases: tuple[Base, ...] = ()
    # This is the time of the stream's last `Settings`.
    settings_at: int = 0
    # If a change of the settings is not saved yet, they were last seen unchanged at this time.
    settings_until: int | None = None


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """The files of a stream's database that its WAL does not carry, as they were from a time on."""

    # This is the id of the snapshot that holds the files.
    id: str = ""
    stream: Stream
    time: int
    # The previous settings were last seen at this time. Changes between then and `time` may have been missed.
    unchanged_until: int = 0


class Listing(msgspec.Struct, frozen=True, kw_only=True):
    pieces: list[Piece] = []
    bases: list[BaseBackup] = []
    increments: list[IncrementBackup] = []
    settings: list[Settings] = []

    def streams(self) -> dict[str, list[Piece]]:
        """Return the pieces of each stream, by its id."""
        streams: dict[str, list[Piece]] = {}
        for piece in self.pieces:
            streams.setdefault(piece.stream.id, []).append(piece)
        return streams

    def bases_of(self, pieces: Iterable[Piece]) -> list[tuple[Base, BaseBackup]]:
        """Return those bases of a stream that still exist, oldest first."""
        known = sorted({base for piece in pieces for base in piece.bases}, key=lambda base: (base.end, base.time))
        return [(base, snapshot) for base in known for snapshot in self.bases if snapshot.id.startswith(base.id)]

    def settings_after(self, base: BaseBackup, stream: Stream) -> list[Settings]:
        """Return the changes to a stream's settings that one of its bases may lack, oldest first."""
        later = (one for one in self.settings if one.stream.id == stream.id and one.time >= base.time)
        return sorted(later, key=lambda one: one.time)

    def of_volume(self, key: str) -> Listing:
        return Listing(
            pieces=[piece for piece in self.pieces if piece.stream.volume == key],
            bases=[snapshot for snapshot in self.bases if snapshot.volume == key],
            increments=[snapshot for snapshot in self.increments if snapshot.volume == key],
            settings=[settings for settings in self.settings if settings.stream.volume == key],
        )

    def last_timeline(self, *keys: str) -> int:
        return max((piece.stream.timeline for piece in self.pieces if piece.stream.volume in keys), default=0)

    def volumes(self) -> set[str]:
        snapshots = (*self.bases, *self.increments)
        return {snapshot.volume for snapshot in snapshots} | {piece.stream.volume for piece in self.pieces}

    def record(self) -> ListingRecord:
        bases = [base.record() for base in self.bases]
        increments = [increment.record() for increment in self.increments]
        return ListingRecord(pieces=self.pieces, bases=bases, increments=increments, settings=self.settings)


class ListingRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A `Listing` in a message."""

    pieces: list[Piece] = []
    bases: list[SnapshotRecord] = []
    increments: list[SnapshotRecord] = []
    settings: list[Settings] = []

    def parse(self) -> Listing:
        bases = [base.parse_as(BaseBackup) for base in self.bases]
        increments = [increment.parse_as(IncrementBackup) for increment in self.increments]
        return Listing(pieces=self.pieces, bases=bases, increments=increments, settings=self.settings)


def unbroken_run(pieces: Iterable[Piece], position: int) -> list[Piece]:
    """Return the fewest pieces of a stream that continue from a position without a gap, in order."""
    ordered = sorted(pieces, key=lambda piece: piece.start)
    run: list[Piece] = []
    index = 0
    while True:
        reachable = []
        while index < len(ordered) and ordered[index].start <= position:
            reachable.append(ordered[index])
            index += 1
        best = max(reachable, key=lambda piece: (piece.end, piece.until), default=None)
        if best is None or (best.end, best.until) <= (position, run[-1].until if run else 0):
            return run
        run.append(best)
        position = best.end
