"""A node's files about backups: the status of off-site ones, and the volume and retention of stored ones.

The volume id of `SANDBOX/VOLUME/FILE` is in `SANDBOX/.ids/VOLUME/FILE`, unless the volume has none.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

import msgspec

from manor.host.kernel.files import write_whole
from manor.model.backup_status import NodeBackups
from manor.model.stored_backups import order_of

STATUS_FILE: Final = Path("/var/lib/manor/backup-status.json")


def _id_file(backup: Path) -> Path:
    return backup.parent.parent / ".ids" / backup.parent.name / backup.name


def record_volume_id(backup: Path, volume_id: str) -> None:
    if volume_id:
        _id_file(backup).parent.mkdir(parents=True, exist_ok=True)
        write_whole(_id_file(backup), volume_id.encode(), durable=True)


def read_volume_id(backup: Path) -> str:
    try:
        return _id_file(backup).read_text(errors="replace")
    except FileNotFoundError:
        return ""


def expire_files(newest: Path, keep: int) -> None:
    """Delete old backups, keeping `keep` of them and the last one of each earlier volume of this name."""
    older = sorted(set(newest.parent.glob("[0-9]*")) - {newest}, key=lambda path: order_of(path.name), reverse=True)
    covered = {read_volume_id(newest)}
    for count, backup in enumerate(older, start=2):
        volume_id = read_volume_id(backup)
        if count > keep and volume_id in covered:
            backup.unlink()
            _id_file(backup).unlink(missing_ok=True)
        covered.add(volume_id)


def read_backup_status(path: Path = STATUS_FILE) -> NodeBackups:
    """Read the status file. A missing or corrupt one counts as empty: the repository has all that a restore needs."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=NodeBackups)
    except (FileNotFoundError, msgspec.MsgspecError):
        return NodeBackups()
