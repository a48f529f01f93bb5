"""What a data directory has that the WAL does not carry: its tablespaces' places, and its *settings*.

Settings are all the small files that PostgreSQL does not write by itself, such as `postgresql.auto.conf`, `pg_hba.conf`
and certificates. Each change to them is saved in a snapshot of its own, which a restore puts over its base.
"""

from __future__ import annotations

import contextlib
import os
import re
import stat
import time
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import Final

import msgspec

from manor.data.backup.continuous import wal_files
from manor.data.backup.continuous.file_changes import FILE_CLOCK_LAG_MS
from manor.data.backup.continuous.repository import SETTINGS_DIRECTORY
from manor.data.backup.continuous.wal_files import opened_directory
from manor.data.backup.node import now_ms
from manor.data.backup.restic import Restic
from manor.host.backup_settings import TRANSFER_WITHIN_S
from manor.host.kernel.files import remove_tree, write_whole

_SERVERS_DIRECTORY: Final = re.compile(r"base|global|pg_\w+|(?i:.*logs?)")
_SERVERS_FILE: Final = re.compile(
    r"postmaster\.\w+|backup_label.*|tablespace_map.*|autoprewarm\.blocks|\.s\.PGSQL.*|.*\.(signal|tmp)|recovery\.\w+"
    r"|(?i:.*log(files?)?(\.\d+)?)",
    re.DOTALL,
)


class UnloggedFiles(msgspec.Struct, frozen=True, kw_only=True):
    tablespaces: list[str]
    settings: dict[str, int] = {}  # the ctime in ns, by the path as `ascii` writes it


def survey(volume: Path, directory: str) -> UnloggedFiles:
    """Raises OSError."""
    settings = {ascii(path): status.st_ctime_ns for path, status in _find_settings(volume, directory)}
    return UnloggedFiles(tablespaces=wal_files.list_names(volume, f"{directory}/pg_tblspc"), settings=settings)


def find_tablespaces(volume: Path, directory: str) -> dict[str, str]:
    """Return where the link of each tablespace leads, by its OID. Raises OSError."""
    with opened_directory(volume, f"{directory}/pg_tblspc") as links:
        names = [entry.name for entry in os.scandir(links) if entry.is_symlink()]
        return {name: os.readlink(name, dir_fd=links) for name in names}


def _find_settings(volume: Path, directory: str, below: str = "") -> Iterator[tuple[str, os.stat_result]]:
    """Yield the settings in the data directory and one level below it, as in `conf.d/`."""
    with opened_directory(volume, f"{directory}/{below}") as descriptor:
        for entry in list(os.scandir(descriptor)):
            with contextlib.suppress(FileNotFoundError):
                if entry.is_dir(follow_symlinks=False):
                    if not below and not _SERVERS_DIRECTORY.fullmatch(entry.name):
                        yield from _find_settings(volume, directory, f"{entry.name}/")
                elif entry.is_file(follow_symlinks=False) and not _SERVERS_FILE.fullmatch(entry.name):
                    status = entry.stat(follow_symlinks=False)
                    if status.st_size <= wal_files.SMALL_FILE_BYTES:
                        yield f"{below}{entry.name}", status


def copy_settings(volume: Path, directory: str, known: UnloggedFiles, found: UnloggedFiles, into: Path) -> int | None:
    """Copy the settings that were just found into a new directory. Return the time since which they are so.

    Return None if they have changed again. Raises OSError.
    """
    time.sleep(FILE_CLOCK_LAG_MS / 1000)  # from now on, a write moves the ctime
    remove_tree(into)
    (into / SETTINGS_DIRECTORY).mkdir(parents=True)
    try:
        for path, status in _find_settings(volume, directory):
            _copy(volume, f"{directory}/{path}", status, into / SETTINGS_DIRECTORY / path)
    except FileNotFoundError:
        return None
    if survey(volume, directory) != found:
        return None
    since = now_ms()  # a deletion leaves no time
    if known.settings.keys() <= found.settings.keys():
        changed = (ctime_ns for path, ctime_ns in found.settings.items() if known.settings.get(path) != ctime_ns)
        since = min(since, max(changed) // 1_000_000 + FILE_CLOCK_LAG_MS)
    return since


def _copy(volume: Path, path: str, status: os.stat_result, copy: Path) -> None:
    if not copy.parent.exists():
        copy.parent.mkdir()
        with opened_directory(volume, os.path.dirname(path)) as parent:
            _apply_owner(copy.parent, os.fstat(parent))
    write_whole(copy, wal_files.read_small_file(volume, path), mode=0o600, durable=True)
    _apply_owner(copy, status)


def _apply_owner(path: Path, status: os.stat_result) -> None:
    os.chown(path, status.st_uid, status.st_gid)
    path.chmod(stat.S_IMODE(status.st_mode) & 0o777)


def install_settings(restic: Restic, snapshot: str, volume: Path, directory: str, scratch: Path) -> None:
    """Replace the settings of a downloaded base with those of a snapshot. Raises BackupFailed, OSError."""
    restic.run(["restore", "--no-lock", f"--target={scratch}", "--", snapshot], within_s=TRANSFER_WITHIN_S)
    saved = [PurePosixPath(path) for path, _ in _find_settings(scratch, SETTINGS_DIRECTORY)]
    for path in [PurePosixPath(path) for path, _ in _find_settings(volume, directory)]:
        with opened_directory(volume, directory / path.parent) as parent:
            os.unlink(path.name, dir_fd=parent)
    present = {".", *wal_files.list_names(volume, directory)}
    for path in {path if str(path.parent) in present else path.parent for path in saved}:
        with opened_directory(volume, directory / path.parent) as parent:
            remove_tree(path.name, dir_fd=parent)
            os.rename(scratch / SETTINGS_DIRECTORY / path, path.name, dst_dir_fd=parent)
