"""The state of a node's off-site backups, as `data/backup/` writes it, without secrets. Times are ms since 1970."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from manor.model.volumes.node_copies import shared_name
from manor.model.volumes.pin import ContinuousBackup, OffSiteBackup, RestorableSpan, RestorePoint

LATE_AFTER_MS: Final = 6 * 3_600_000
_MISSED_TURNS: Final = 3
_SHORTEST_INTERVAL_S: Final = 300
UNSAFE: Final = "unsafe"  # the method of a backup that has read the files of a database while they could change

FailureCause = Literal[
    "unreachable", "full", "credentials", "wrong_key", "missing", "locked", "killed", "method", "no_restic", "other"
]


class BackupFailure(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    cause: FailureCause
    text: str
    # The repository lacks what was stored.
    is_loss: bool = False


class Drill(msgspec.Struct, frozen=True, kw_only=True):
    time: int
    failed: bool = False
    text: str  # what it proved, or why it failed


class RepositoryDamage(msgspec.Struct, frozen=True, kw_only=True):
    text: str
    needs_full_check: bool = False  # a snapshot was unreadable, so only reading all data shows that it is repaired


class LoadFailure(msgspec.Struct, frozen=True, kw_only=True):
    """A failure to load a dump that was restored before its service was deployed."""

    time: int
    setup: str  # a hash of the service's configuration; another one is tried at once
    text: str


class Continuity(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a volume's continuous backup."""

    is_wal: bool = False  # its PostgreSQL is streamed; otherwise it gets increments
    protected_until: int | None = None  # the repository has all writes up to this time; None: it has none yet
    every_s: int = 60  # how often the repository is brought up to date
    second_node: str = ""  # that gets the WAL within seconds
    failure: BackupFailure | None = None  # why there is a gap
    obstacle: str = ""  # why its database is not streamed, or gets no increments; with the remedy
    spans: tuple[RestorableSpan, ...] = ()  # the latest in the repository, oldest first

    @property
    def covered_until(self) -> int:
        """The last moment that can be restored, also by what earlier processes and nodes have stored; 0 if none."""
        return max((self.protected_until or 0, *(span.until or 0 for span in self.spans)))

    def closed_spans(self) -> tuple[RestorableSpan, ...]:
        """Return the spans as they remain if nothing more is stored."""
        return tuple(
            replace(span, until=span.until or max(span.since, self.protected_until or 0)) for span in self.spans
        )

    def is_behind(self, now: int) -> bool:
        """Return whether the repository has missed several turns. A stream's first base may take any time."""
        return self.protected_until is not None and now - self.protected_until > _MISSED_TURNS * 1000 * self.every_s


class VolumeBackupStatus(msgspec.Struct, frozen=True, kw_only=True):
    since: int  # when this node first saw the volume
    restored: bool = False  # its content came from a backup
    last_attempt: int | None = None
    running_since: int | None = None
    failure: BackupFailure | None = None  # of the last attempt
    retention_failure: BackupFailure | None = None  # of deleting its expired backups
    retention_retry: int | None = None  # when to try that again
    damage: RepositoryDamage | None = None  # as its last backup, drill or restore found the repository
    last_good: int | None = None
    removed_at: int = 0  # when the newest backup was deleted by hand; `last_good` is the one before
    snapshot: str | None = None
    method: str | None = None
    unloadable: str = ""  # why a restore would refuse that dump, with the remedy
    verified: str | None = None  # a snapshot that is known to restore; retention keeps it
    drill: Drill | None = None  # the last one
    drilled: str | None = None  # the snapshot that it used
    interrupted_drills: int = 0  # since the last one that ended
    load_failure: LoadFailure | None = None
    published_point: RestorePoint | None = None  # the last one that was copied into the repository
    publish_retry: int = 0  # not before this time
    volume_id: str = ""  # of the volume that all this is about
    generation: int = 0  # this and the next are those of the last good backup
    set_id: str = ""
    followed: list[int] = []  # the times of the databases' backups that had ended before the last scheduled attempt
    continuity: Continuity | None = None
    last_continuity: Continuity | None = None  # as it was when it ended, such as because the volume left this node
    final_spans: tuple[RestorableSpan, ...] = ()  # what `backup disable` has left of that in the repository
    awaited_since: int | None = None  # since when its continuous backup has had something to store, and stored nothing

    @property
    def has_database(self) -> bool:
        return self.method not in (None, "live")

    def lacks_write(self, written_ts: int) -> bool:
        """Return whether this node's copy was last written after all that the node has backed up of it."""
        continuity = self.continuity or self.last_continuity
        if continuity is None or continuity.covered_until < (self.last_good or 0):
            return written_ts > (self.last_good or 0)
        # The second node has had the commits within seconds, and a restore has uploaded them from there.
        return not continuity.second_node and written_ts > continuity.covered_until

    @property
    def lacks_repository(self) -> bool:
        return self.failure is not None and self.failure.cause == "missing"


class RepositoryInUse(msgspec.Struct, frozen=True, kw_only=True):
    location: str
    id: str = ""  # empty: unknown
    since: int = 0  # when it replaced another one
    is_local: bool = False  # it is on this node's own disk
    is_window_unset: bool = False  # nobody has turned continuous backups on or off


class NodeBackups(msgspec.Struct, frozen=True, kw_only=True):
    volumes: dict[str, VolumeBackupStatus] = {}  # by `SANDBOX/NAME`
    due: dict[str, int | None] = {}  # the volumes that this node backs up now, and the time of their next backup
    expected_since: int = 0  # by the schedule, a volume without a backup since then is late
    repository: RepositoryInUse | None = None
    env_failure: BackupFailure | None = None  # of the last upload of what `manor env` stores
    is_enabled: bool = False  # the rest outlives `backup disable`

    def lacks_write(self, key: str, written_ts: int) -> bool:
        return key not in self.volumes or self.volumes[key].lacks_write(written_ts)


class BackupReport(msgspec.Struct, frozen=True, kw_only=True):
    """What the leader needs to know of a node's off-site backups."""

    expected_since: int = 0
    newest: dict[str, OffSiteBackup] = {}
    repository_since: int = 0  # earlier backups went to another repository
    voided: dict[str, int] = {}  # by volume: of its backups until this time, only one in `newest` is known to exist
    # This is as in `NodeBackups`.
    due: dict[str, int | None] | None = None
    continuous: dict[str, ContinuousBackup] = {}
    obstructed: list[str] = []  # the volumes with a `Continuity.obstacle`, whose text may name a project's files
    unsaved_copies: list[str] = []  # the stale copies on this node that were written after their last backup
    is_repository_local: bool = False
    is_window_unset: bool = False
    is_enabled: bool = False


def report_backups(
    backups: NodeBackups, volumes: Collection[str], now: int = 0, stale_writes: Mapping[str, int] = {}
) -> BackupReport:
    """Summarise for the leader the backups of `volumes`, which are those that the node has now.

    `stale_writes` has the time of the last write to each stale copy that the live one does not descend from.
    """
    unsaved = [key for key, ts in sorted(stale_writes.items()) if key in volumes and backups.lacks_write(key, ts)]
    volumes = {key for key in backups.volumes if shared_name(key) in volumes}
    newest = {
        key: OffSiteBackup(
            ts=status.last_good,
            volume_id=status.volume_id,
            generation=status.generation,
            set_id=status.set_id,
            has_database=status.has_database,
            is_manual=bool(status.unloadable),
            drill_passed=None if status.drill is None else not status.drill.failed,
        )
        for key, status in backups.volumes.items()
        if status.last_good is not None and key in volumes and not status.lacks_repository
    }
    voided = {
        key: (status.last_attempt or 0) if status.lacks_repository else status.removed_at
        for key, status in sorted(backups.volumes.items())
        if status.lacks_repository or status.removed_at
    }
    continuities = {
        key: status.continuity
        for key, status in sorted(backups.volumes.items())
        if status.continuity is not None and key in volumes
    }
    ended = {
        key: ContinuousBackup(spans=status.final_spans)
        for key, status in sorted(backups.volumes.items())
        if status.final_spans and key in volumes and not backups.is_enabled
    }
    repository = backups.repository or RepositoryInUse(location="")
    return BackupReport(
        expected_since=backups.expected_since,
        newest=newest,
        repository_since=repository.since,
        voided=voided,
        due=backups.due,
        is_enabled=backups.is_enabled,
        continuous=ended | {key: _summarise(continuity, now) for key, continuity in continuities.items()},
        obstructed=[key for key, continuity in continuities.items() if continuity.obstacle and key in backups.due],
        unsaved_copies=unsaved,
        is_repository_local=repository.is_local,
        is_window_unset=repository.is_window_unset and bool(backups.due),  # the status outlives `backup disable`
    )


def _summarise(continuity: Continuity, now: int) -> ContinuousBackup:
    """Leave out what changes with each upload: how far it has come, unless it is behind, and its exact interval."""
    every_s = _SHORTEST_INTERVAL_S
    while every_s < continuity.every_s:
        every_s *= 2
    return ContinuousBackup(
        spans=continuity.closed_spans() if continuity.is_behind(now) else continuity.spans,
        is_wal=continuity.is_wal,
        every_s=0 if continuity.is_wal else every_s,
        has_second_node=bool(continuity.second_node),
    )
