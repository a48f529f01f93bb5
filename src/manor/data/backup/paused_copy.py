"""A consistent copy of a database's files: what a power loss would leave, from which a database recovers by itself.

The files are copied while it runs. Then its containers are frozen, and those that have changed are copied again.
They are frozen only if the speed of the first copy says that this will be short.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import stat
import subprocess
import time
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from manor.config.program_errors import first_errors
from manor.data.backup.inside import containers_using
from manor.data.backup.model import PAUSE_MAX_S, BackupFailed, Capture, Target
from manor.data.backup.volume_mount import mount_privately
from manor.host.databases.engines import SERVERS
from manor.host.databases.sqlite import find_sqlite_files
from manor.host.kernel import cgroups
from manor.host.kernel.files import remove_tree
from manor.host.kernel.rooted_paths import open_beneath_no_symlinks
from manor.host.kernel.watchdog import undoing
from manor.model.backup_status import FailureCause

EXPECTED_PAUSE_MAX_S: Final = 3.0
SHORT_COPY_BYTES: Final = 128 << 20  # the time of a smaller copy shows the node's load, not the disk's speed
LOG_WRITTEN_WITHIN_S: Final = 1.1  # some servers acknowledge a write up to a second before they log it
PASSES: Final = 4
FREE_BYTES_MIN: Final = 256 << 20
MAPPED_FILES: Final = frozenset(name for engine in SERVERS if engine.files for name in engine.files.mapped)
_COARSE_NS: Final = 2_000_000_000
_RSYNC: Final = ("rsync", "--archive", "--hard-links", "--acls", "--xattrs", "--numeric-ids", "--inplace")
RSYNC_FILES_CHANGED: Final = (23, 24)

Listing = dict[str, tuple[int, int]]  # regular files: size, and time of the last change in ns


class CannotCopy(BackupFailed):
    """The database is too big or too busy for a copy of its files."""

    def __init__(self, cause: FailureCause, text: str) -> None:
        super().__init__(cause, f"{text}; give the volume a dump `command` in `x-manor.backup`")
        self.reason = text


def copy_server(target: Target, work: Path) -> Capture:
    time.sleep(LOG_WRITTEN_WITHIN_S)
    return copy_volume(target, work)


def copy_sqlite(target: Target, work: Path) -> Capture | None:
    """Copy the volume's SQLite databases consistently. Return None if it has none."""
    databases = find_sqlite_files(target.path)
    if not databases:
        return None
    paths = with_sqlite_logs(databases)
    copy_paused(target, work, work / "copies", paths)
    return Capture("paused", excludes=[*paths, *(f"{path}-shm" for path in databases)], has_plain_files=True)


def with_sqlite_logs(databases: Sequence[str]) -> list[str]:
    return [path + suffix for path in databases for suffix in ("", "-wal", "-journal")]


def copy_volume(target: Target, work: Path) -> Capture:
    copy_paused(target, work, work / "whole", None)
    return Capture("paused", source=work / "whole")


def copy_replaced_file(target: Target, work: Path, path: str) -> bool:
    """Copy a file that is only ever replaced whole, and so needs no pause. Return False if that is not possible."""
    files = list_files(target.path, [path])
    if not files or shutil.disk_usage(work).free < files[path][0] + FREE_BYTES_MIN:
        return False
    if run_rsync(target, work, work / "copies", [path], None).returncode == 0:
        return True
    with contextlib.suppress(FileNotFoundError):
        (work / "copies" / path).unlink()
    return False


def list_files(volume: Path, paths: Sequence[str] | None = None) -> Listing:
    if paths is None:
        walk = os.fwalk(volume)
        paths = [os.path.relpath(f"{directory}/{name}", volume) for directory, _, names, _ in walk for name in names]
    files = {}
    for path in paths:
        with contextlib.suppress(OSError):  # deleted meanwhile
            if stat.S_ISREG((status := (volume / path).lstat()).st_mode):
                files[path] = status.st_size, status.st_ctime_ns
    return files


def run_rsync(
    target: Target, work: Path, copy: Path, paths: Sequence[str] | None, within_s: float | None, *options: str
) -> subprocess.CompletedProcess[bytes]:
    """Copy these files of the volume, or all. Raises subprocess.TimeoutExpired."""
    selection = ["--delete"] if paths is None else ["--from0", "--files-from=-", "--delete-missing-args"]
    return subprocess.run(
        [*_RSYNC, *selection, *options, "files/", f"{copy}/"],
        input=b"\0".join(os.fsencode(f"./{path}") for path in paths or ()),
        capture_output=True,
        timeout=within_s,
        preexec_fn=lambda: mount_privately(target.path, work),
    )


def copy_paused(
    target: Target, work: Path, copy: Path, paths: Sequence[str] | None, *, strict_pause_s: float | None = None
) -> None:
    """Copy these files of the volume, or all, as they are at one moment. Raises CannotCopy.

    With `strict_pause_s`, the containers are thawed after that time, and the pass then does not count.
    """
    expected_s = EXPECTED_PAUSE_MAX_S if strict_pause_s is None else strict_pause_s / 2
    thawed_after_s = strict_pause_s or PAUSE_MAX_S + 2
    rsync = partial(run_rsync, target, work, copy, paths)
    size = sum(size for size, _ in list_files(target.path, paths).values())
    if shutil.disk_usage(work).free < size + FREE_BYTES_MIN:
        raise CannotCopy("full", f"a copy of the database needs {(size + FREE_BYTES_MIN) >> 20} MiB free in {work}")
    bytes_max, errors = None, b""
    for _ in range(PASSES):
        settled = settled_files(list_files(target.path, paths))
        started_at = time.monotonic()
        if (done := rsync(None)).returncode not in (0, *RSYNC_FILES_CHANGED):
            errors = done.stderr
            break
        if bytes_max is None:
            bytes_max = max(size * expected_s / (time.monotonic() - started_at), SHORT_COPY_BYTES)
        copied, size = size, mark_changed(copy, list_files(target.path, paths), settled)
        if size > bytes_max:
            if size > copied / 2:  # more passes would not catch up
                break
            continue
        try:
            groups, frozen_at = cgroups_using(target), time.monotonic()
            with _paused(groups, thawed_after_s):
                before = list_files(target.path, paths)
                if (size := mark_changed(copy, before, settled)) <= bytes_max:
                    done = rsync(PAUSE_MAX_S)
                    was_frozen = not groups or time.monotonic() - frozen_at < thawed_after_s
                    if done.returncode == 0 and was_frozen and list_files(target.path, paths) == before:
                        return
                    errors = done.stderr
        except subprocess.TimeoutExpired:
            break
    remove_tree(copy)
    cause = first_errors(errors) or "it changes too much for a short pause"
    raise CannotCopy("method", f"cannot make a consistent copy of the database: {cause}")


def is_settled(file_time_ns: int, now_ns: int) -> bool:
    """Return whether a file's next change would alter its time. File times are coarse, so a recent one may stay."""
    return abs(now_ns - file_time_ns) > _COARSE_NS


def settled_files(files: Listing) -> Listing:
    now_ns = time.time_ns()
    return {path: entry for path, entry in files.items() if is_settled(entry[1], now_ns)}


def mark_changed(copy: Path, files: Listing, settled: Listing) -> int:
    """Have the next pass copy the files that may have changed, and return their size."""
    total = 0
    for path, (size, changed_ns) in files.items():
        if settled.get(path) != (size, changed_ns) or os.path.basename(path) in MAPPED_FILES:
            _mark_outdated(copy, path)
            total += size
    return total


def _mark_outdated(copy: Path, path: str) -> None:
    with contextlib.suppress(OSError):  # rsync creates or replaces it
        descriptor = open_beneath_no_symlinks(copy, path, os.O_PATH)
        try:
            os.utime(f"/proc/self/fd/{descriptor}", (0, 0))
        finally:
            os.close(descriptor)


def cgroups_using(target: Target) -> list[str]:
    return [record.cgroup for record in containers_using(target) if record.cgroup]


@contextlib.contextmanager
def _paused(groups: Sequence[str], within_s: float) -> Iterator[None]:
    """Freeze cgroups, as far as possible. A child thaws them after `within_s`, and if this process is killed."""
    layout, deadline = cgroups.layout(), time.monotonic() + within_s
    with undoing(lambda: _thaw(groups, layout), within_s):
        for group in groups:
            with contextlib.suppress(OSError):
                # After the deadline, the child would no longer thaw it.
                if time.monotonic() < deadline:
                    cgroups.freeze(group, at=layout, within_s=2.0)
        yield


def _thaw(groups: Sequence[str], layout: cgroups.Layout) -> None:
    for group in groups:
        with contextlib.suppress(OSError):
            cgroups.thaw(group, at=layout)
