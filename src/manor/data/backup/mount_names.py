"""Match backups to the volume that their mounted path has now. No I/O.

Up to 1.0.0, a directory got one of two volume names, depending on the checkout. Its backups are one history.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from msgspec.structs import replace

from manor.config.errors import ManorError
from manor.data.backup.snapshots import BackupSnapshot, StoredBackup
from manor.model.project_section import MountRecord
from manor.model.volumes.path_volumes import volume_names


def find_renames(
    snapshots: Sequence[BackupSnapshot], mounts: Sequence[MountRecord], used: Collection[str]
) -> dict[str, str]:
    """Return the present name for each directory's other one. `used` has the volumes that exist or are mounted."""
    oldest_first = sorted(snapshots, key=lambda snapshot: snapshot.time)
    records = [*(snapshot.mount for snapshot in oldest_first if snapshot.mount), *mounts]
    latest = {record.path: record.volume for record in records}
    files = {record.path for record in records if record.is_file}
    # A name has the words of its path, which is all that a release stored by 1.0.0 or earlier tells.
    unrecorded = {name.rpartition("-")[0].replace("-", separator) for name in used for separator in "-/_."}
    renames = {}
    for path in (latest.keys() | unrecorded) - files:
        names = set(volume_names(path))
        present = names.intersection(used) or names.intersection([latest.get(path)])
        if len(present) == 1:
            (other,) = names - present
            renames[other] = present.pop()
    return renames


def rename_snapshots(snapshots: Sequence[BackupSnapshot], old_key: str, new_key: str) -> list[BackupSnapshot]:
    """Count the backups of one volume as those of another, except from a cluster that had both at once."""
    last_backups: dict[str, int] = {}
    first_seen: dict[str, int] = {}
    for snapshot in snapshots:
        if snapshot.volume == old_key:
            last_backups[snapshot.cluster] = max(snapshot.time, last_backups.get(snapshot.cluster, 0))
            first_seen[snapshot.cluster] = min(snapshot.since, first_seen.get(snapshot.cluster, snapshot.since))
    had_both = {
        snapshot.cluster
        for snapshot in snapshots
        if snapshot.volume == new_key and snapshot.cluster in last_backups
        if snapshot.since <= last_backups[snapshot.cluster] and snapshot.time >= first_seen[snapshot.cluster]
    }

    def rename(snapshot: BackupSnapshot) -> BackupSnapshot:
        if snapshot.volume != old_key or isinstance(snapshot, StoredBackup) or snapshot.cluster in had_both:
            return snapshot
        mount = snapshot.mount and replace(snapshot.mount, volume=new_key.partition("/")[2])
        return replace(snapshot, volume=new_key, mount=mount)

    return [rename(snapshot) for snapshot in snapshots]


def require_same_layout(snapshot: BackupSnapshot, project: str, mounts: Sequence[MountRecord]) -> None:
    """Raise ManorError if the deployed project would look for a backup's files in another volume."""
    name = snapshot.volume.partition("/")[2]
    parts = {} if snapshot.mount is None else snapshot.mount.parts
    is_file = snapshot.mount is not None and snapshot.mount.is_file
    for record in mounts:
        if record.volume == name:
            continue
        if (record.is_file or is_file) and name == volume_names(record.path)[1]:
            raise ManorError(
                f"{record.path} is a file in the backup, but was missing when {project} was deployed; "
                "create an empty one, deploy, and repeat this"
            )
        moved = [path for path in record.parts if name in volume_names(path)]
        if record.path in parts:
            moved.append(record.path)
        if moved:
            raise ManorError(
                f"{project} keeps {moved[0]} in another volume than its backup, so no service would see those files; "
                f"if it has no data yet, run `manor down -v -p {project}`, restore, and then deploy; "
                "otherwise restore into a new project with -p"
            )
