"""The state of a node's off-site backups, as `manor.backup` writes it. It holds no secrets. Times are ms since 1970."""

from __future__ import annotations

from pathlib import Path
from typing import Final, Literal

import msgspec

STATUS_FILE: Final = Path("/var/lib/manor/backup-status.json")

FailureCause = Literal[
    "unreachable", "full", "credentials", "wrong_key", "missing", "locked", "killed", "method", "no_restic", "other"
]


class BackupFailure(msgspec.Struct, frozen=True, kw_only=True):
    cause: FailureCause
    text: str


class Drill(msgspec.Struct, frozen=True, kw_only=True):
    time: int
    failed: bool = False
    text: str  # what it proved, or why it failed


class LoadFailure(msgspec.Struct, frozen=True, kw_only=True):
    """Of a dump that was restored before its service was deployed."""

    time: int
    setup: str  # a hash of the service's configuration; another one is tried at once
    text: str


class VolumeBackupStatus(msgspec.Struct, frozen=True, kw_only=True):
    since: int  # when this node first saw the volume
    restored: bool = False  # its content came from a backup
    last_attempt: int | None = None
    running_since: int | None = None
    failure: BackupFailure | None = None  # of the last attempt
    retention_failure: BackupFailure | None = None  # of deleting its expired backups
    retention_retry: int | None = None  # when to try that again
    last_good: int | None = None
    snapshot: str | None = None
    method: str | None = None
    verified: str | None = None  # a snapshot that is known to restore; retention keeps it
    drill: Drill | None = None  # the last one
    load_failure: LoadFailure | None = None


class NodeBackups(msgspec.Struct, frozen=True, kw_only=True):
    volumes: dict[str, VolumeBackupStatus] = {}  # by `SANDBOX/NAME`
    due: dict[str, int | None] = {}  # the volumes that this node backs up now, and the time of their next backup


def read_backup_status(path: Path = STATUS_FILE) -> NodeBackups:
    """Empty if the file is missing or corrupt: the repository has all that a restore needs."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=NodeBackups)
    except (FileNotFoundError, msgspec.MsgspecError):
        return NodeBackups()
