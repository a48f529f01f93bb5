"""The repository and its schedule: a part of the cluster record, which only root can read."""

from __future__ import annotations

import re
from typing import Final

import msgspec

from manor.config.errors import ManorError

CONFIG_FILE: Final = "/etc/manor/backup.json"
UNIT: Final = "manor-backup"
NOT_ENABLED: Final = "backups are not enabled; run `manor backup enable REPOSITORY`"
NEVER: Final = "never"  # in place of a schedule
STORED_DIRECTORY: Final = "/var/lib/verwalter/backups"
UPLOADS_DIRECTORY: Final = "/var/lib/manor/backup/uploads"  # stored backups that come from another node
TRANSFER_WITHIN_S: Final = 20 * 3600.0
WINDOW_S: Final = 7 * 86_400.0  # of a new `manor backup enable`
S3_KEYS: Final = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")


class Repository(msgspec.Struct, frozen=True, kw_only=True):
    location: str  # as restic spells it
    key: str
    environment: dict[str, str] = {}  # S3 credentials and region
    ssh_key: str = ""
    known_hosts: str = ""


class BackupConfig(msgspec.Struct, frozen=True, kw_only=True):
    repository: Repository
    cluster: str  # the id of the cluster record
    # This is restic's id. A config stored by 1.0.0 or earlier may have none.
    repository_id: str = ""
    is_recreated: bool = False  # an earlier repository at this location, whose id is unknown, is gone
    schedule: str = "17 2 * * *"
    drill_schedule: str = "47 4 * * 0"
    keep: dict[str, int] = msgspec.field(default_factory=lambda: {"last": 3, "daily": 7, "weekly": 4, "monthly": 6})
    window_s: float | None = None  # of continuous backups; 0: turned off; None: never turned on

    @property
    def repository_identity(self) -> str:
        return self.repository_id or self.repository.location


class BackupSettings(msgspec.Struct, frozen=True, kw_only=True):
    config: BackupConfig | None = None  # None: disabled
    serial: int = 0


def sftp_destination(location: str) -> tuple[str, str]:
    """Return the login and the port of `sftp:USER@HOST:PATH` or `sftp://USER@HOST:PORT//PATH`."""
    found = re.match(r"sftp://(\w[\w.@-]*)(?::(\d+))?/|sftp:(\w[\w.@-]*):", location)
    if found is None:
        raise ManorError("write an SFTP repository as sftp:USER@HOST:/PATH or sftp://USER@HOST:PORT//PATH")
    return found[1] or found[3], found[2] or "22"


def host_of(location: str) -> str:
    """Return the server of an SFTP or S3 repository; nothing for another kind."""
    if location.startswith("sftp:"):
        return sftp_destination(location)[0].rpartition("@")[2]
    found = re.match(r"s3:(?:https?://)?(?:\[([^]]+)\]|([^:/]+))", location)
    return found[1] or found[2] if found else ""
