"""The kinds of backup of a volume, and `SnapshotRecord`, the one shape that all of them have as JSON.

Times are ms since 1970. The last two kinds are never listed: the plan of a restore puts them together.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any, ClassVar, Final, TypeVar

import msgspec

from manor.model.project_section import MountRecord

# The method of a `StoredBackup`, and those of a `DumpBackup`.
STORED: Final = "stored"
DUMP_METHODS: Final = ("dump", "command")

# The method of a `BaseBackup`.
BASE: Final = "base"

# Clocks may differ by this much without being wrong.
CLOCK_TOLERANCE_MS: Final = 60_000


def is_future(time: int, now: int) -> bool:
    """Return whether something that has happened is dated after `now`. Then a clock was wrong, or is."""
    return time > now + CLOCK_TOLERANCE_MS


class Replay(msgspec.Struct, frozen=True, kw_only=True):
    """The WAL that completes a base; see `continuous/`."""

    stream: str

    # It begins at the position `redo`, and cannot end before `consistent`.
    redo: int
    consistent: int
    base_time: int = 0

    # It has the commits up to this time, or else all.
    moment: int | None = None

    # It has no WAL from this position on.
    end: int = 0

    # The snapshot of the files that WAL does not carry, if they have changed since the base. If they changed unseen
    # around the moment, `settings_until` says when they were last seen like that.
    settings: str = ""
    settings_until: int | None = None

    # This leads from the base to `redo`, where a restore has begun this stream's timeline.
    parent: Replay | None = None


class LaterFiles(msgspec.Struct, frozen=True, kw_only=True):
    """The changes up to a moment that a volume's next backup has."""

    snapshot: str
    moment: int
    snapshot_time: int = 0

    # A snapshot of the volume as it was after that backup had ended. Without it, nothing is deleted.
    witness: str = ""


class SnapshotFacts(msgspec.Struct, frozen=True, kw_only=True):
    """What can be known of any backup. An empty value is unknown, as some are if 1.0.0 or earlier has stored it."""

    id: str
    time: int

    # The volume is named as `SANDBOX/NAME`.
    volume: str
    node: str
    cluster: str
    method: str

    # The uid, gid and mode of the volume's top directory.
    owner: tuple[int, int, int] = (0, 0, 0o755)

    # When its node first saw the volume, and whether the content came from an earlier backup.
    since: int = 0
    restored: bool = False

    # These are copied from the volume's pin.
    volume_id: str = ""
    generation: int = 0
    origin: int = 0
    earlier_origins: tuple[int, ...] = ()
    mount: MountRecord | None = None

    # The bytes of the volume on disk, or of a stored file.
    size: int | None = None

    # The release whose migrations the data has seen.
    release: str = ""

    # It rises with each off-site backup, whatever the clock says.
    sequence: int = 0

    # A digest of its service's login variables, and the PostgreSQL user among them.
    logins: str = ""
    login: str = ""

    # This is set if its project was a quiet copy, and names the copied one.
    copy_of: str | msgspec.UnsetType = msgspec.UNSET

    # This is set if the volume has SQLite databases, and its other files were read like plain files.
    has_plain_files: bool | msgspec.UnsetType = msgspec.UNSET

    # `history.trace` sets these two. If it has corrected `time`, `dated` is what the node's clock said.
    stale: bool = False
    dated: int = 0

    # The highest timeline that the volume's PostgreSQL is known to have had. The plan of a restore sets it.
    last_timeline: int = 0

    def facts(self, **changes: object) -> dict[str, Any]:
        """Return the fields that all kinds share, as arguments for another kind."""
        return {name: getattr(self, name) for name in SnapshotFacts.__struct_fields__} | changes


class _Snapshot(SnapshotFacts, frozen=True, kw_only=True):
    """The questions that every kind of backup answers."""

    @property
    def reaches(self) -> int:
        """The moment that a restore of it gives. Beside SQLite, that is the moment of the databases."""
        return self.later_files.moment if isinstance(self, CompletedFiles) and not self.has_plain_files else self.time

    @property
    def recorded_time(self) -> int:
        return self.dated or self.time

    @property
    def point_time(self) -> int:
        """The time by which a restore point names it."""
        return self.later_files.moment if isinstance(self, CompletedFiles) else self.recorded_time

    @property
    def is_whole_stream(self) -> bool:
        """Whether it is a replay of all the WAL that was saved, and not up to a moment."""
        return isinstance(self, ReplayedBase) and self.replay.moment is None

    @property
    def is_dump(self) -> bool:
        return isinstance(self, DumpBackup) or (isinstance(self, StoredBackup) and not self.id.endswith(".tar.gz"))

    @property
    def is_spare(self) -> bool:
        return isinstance(self, ScheduledBackup) and self.spare

    @property
    def in_set(self) -> str:
        """The id of the set that it was taken with, or nothing."""
        return self.set_id if isinstance(self, ScheduledBackup | CompletedFiles) else ""

    def continues(self, earlier: BackupSnapshot) -> bool:
        """Return whether only services have changed the volume since an earlier backup, on whichever nodes."""
        return self.generation == earlier.generation or 0 < self.origin <= earlier.generation

    def is_misdated(self, now: int) -> bool:
        return abs(self.recorded_time - self.time) > CLOCK_TOLERANCE_MS or is_future(self.recorded_time, now)

    def apply_owner(self, directory: Path) -> None:
        uid, gid, mode = self.owner
        os.chown(directory, uid, gid)
        directory.chmod(mode)

    def record(self) -> SnapshotRecord:
        """Return it as it is sent, stored and printed."""
        is_continuous = isinstance(self, IncrementBackup | BaseBackup | ReplayedBase)
        fields: dict[str, Any] = {"is_continuous": is_continuous} | msgspec.structs.asdict(self)
        return SnapshotRecord(**fields)


class StoredBackup(_Snapshot, frozen=True, kw_only=True):
    """A file that a role's `backups` keep inside the cluster. Its name is the id."""

    is_continuous: ClassVar[bool] = False


class _Scheduled(_Snapshot, frozen=True, kw_only=True):
    is_continuous: ClassVar[bool] = False

    # Backups that were taken together share it.
    set_id: str = ""

    # It was taken along with the next backup, by another method, and is restored only by its id.
    spare: bool = False


class FileBackup(_Scheduled, frozen=True, kw_only=True):
    """A scheduled or manual backup of a volume's files."""


class DumpBackup(_Scheduled, frozen=True, kw_only=True):
    """A scheduled or manual backup of what a service's dump command has written."""

    service: str = ""

    # Whether the volume's database had any tables, if that is known.
    has_tables: bool | None = None


class IncrementBackup(_Snapshot, frozen=True, kw_only=True):
    """A continuous backup of a volume's files."""

    is_continuous: ClassVar[bool] = True

    # If it was overdue, this is when the increment before it was last seen to be current.
    gap_since: int = 0


class BaseBackup(_Snapshot, frozen=True, kw_only=True):
    """The files of a running PostgreSQL, which only the WAL of its stream makes consistent."""

    is_continuous: ClassVar[bool] = True


class ReplayedBase(_Snapshot, frozen=True, kw_only=True):
    """A base with the WAL that brings it to `time`."""

    is_continuous: ClassVar[bool] = True
    replay: Replay


class CompletedFiles(_Snapshot, frozen=True, kw_only=True):
    """A backup of files, brought to a moment from the volume's next one. Its SQLite databases stay as they are."""

    later_files: LaterFiles

    # These are copied from the backup that it completes.
    is_continuous: bool
    set_id: str = ""


ScheduledBackup = FileBackup | DumpBackup
BackupSnapshot = StoredBackup | ScheduledBackup | IncrementBackup | BaseBackup | ReplayedBase | CompletedFiles
AnyKind = TypeVar("AnyKind", bound=BackupSnapshot)


class SnapshotRecord(SnapshotFacts, frozen=True, kw_only=True):
    """A backup of any kind in a message, a file, restic's tags or `--json`. It has every kind's fields, and no tag."""

    service: str = ""
    has_tables: bool | None = None
    spare: bool = False
    set_id: str = ""
    is_continuous: bool = False
    gap_since: int = 0
    replay: Replay | None = None
    later_files: LaterFiles | None = None

    def parse(self) -> BackupSnapshot:
        return self.parse_as(self._kind())

    def parse_as(self, kind: type[AnyKind]) -> AnyKind:
        """Return it as the kind that its place implies."""
        return kind(**{name: getattr(self, name) for name in kind.__struct_fields__})

    def _kind(self) -> type[BackupSnapshot]:
        if self.replay is not None:
            return ReplayedBase
        if self.later_files is not None:
            return CompletedFiles
        if self.is_continuous:
            return BaseBackup if self.method == BASE else IncrementBackup
        if self.method == STORED:
            return StoredBackup
        return DumpBackup if self.method in DUMP_METHODS else FileBackup
