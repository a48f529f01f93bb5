"""A consistent copy of a database's files: what a power loss would leave, from which a database recovers by itself.

The files are copied while it runs. Then its containers are frozen, and those that have changed are copied again.
"""

from __future__ import annotations

import contextlib
import os
import select
import shutil
import signal
import stat
import subprocess
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from manor.backup.model import BackupFailed, Capture, Target
from manor.backup.volume_mount import mount_privately
from manor.kernel import cgroups
from manor.kernel.rooted_paths import open_beneath_no_symlinks
from manor.lithos.formats.state import RecordStore
from manor.lithos.process_config import Places, read_master

PAUSE_MAX_S: Final = 10.0
LOG_WRITTEN_WITHIN_S: Final = 1.1  # MongoDB, and InnoDB if so configured, acknowledge a write before they log it
ATTEMPTS: Final = 3
FREE_BYTES_MIN: Final = 256 << 20
SERVER_FILES: Final = frozenset({"PG_VERSION", "ibdata1", "WiredTiger"})
MAPPED_FILES: Final = frozenset({"ib_logfile0"})  # a write through mmap need not change a file's time
SQLITE_HEADER: Final = b"SQLite format 3\0"
_RSYNC: Final = ("rsync", "--archive", "--hard-links", "--acls", "--xattrs", "--numeric-ids", "--inplace")
_RSYNC_FILES_CHANGED: Final = (23, 24)

Listing = dict[str, tuple[int, int]]  # regular files: size, and time of the last change in ns


def copy_databases(target: Target, work: Path) -> Capture | None:
    """Copy a server's whole volume, or the SQLite files in one. None if the volume has no database."""
    files = _list_files(target.path)
    if any(os.path.basename(path) in SERVER_FILES for path in files):
        time.sleep(LOG_WRITTEN_WITHIN_S)
        return copy_volume(target, work)
    databases = [path for path, (size, _) in files.items() if size % 512 == 0 and _is_sqlite(target.path, path)]
    if not databases:
        return None
    paths = [path + suffix for path in databases for suffix in ("", "-wal", "-journal")]
    _copy(target, work, work / "copies", paths)
    return Capture("paused", excludes=[*paths, *(f"{path}-shm" for path in databases)])


def copy_volume(target: Target, work: Path) -> Capture:
    _copy(target, work, work / "whole", None)
    return Capture("paused", source=work / "whole")


def _list_files(volume: Path, paths: Sequence[str] | None = None) -> Listing:
    if paths is None:
        walk = os.fwalk(volume)
        paths = [os.path.relpath(f"{directory}/{name}", volume) for directory, _, names, _ in walk for name in names]
    files = {}
    for path in paths:
        with contextlib.suppress(OSError):  # deleted meanwhile
            if stat.S_ISREG((status := (volume / path).lstat()).st_mode):
                files[path] = status.st_size, status.st_ctime_ns
    return files


def _is_sqlite(volume: Path, path: str) -> bool:
    try:
        with open(open_beneath_no_symlinks(volume, path, os.O_RDONLY | os.O_NONBLOCK), "rb", buffering=0) as file:
            return file.read(len(SQLITE_HEADER)) == SQLITE_HEADER
    except OSError:
        return False


def _copy(target: Target, work: Path, copy: Path, paths: Sequence[str] | None) -> None:
    def rsync(within_s: float | None) -> subprocess.CompletedProcess[bytes]:
        selection = ["--delete"] if paths is None else ["--from0", "--files-from=-", "--delete-missing-args"]
        return subprocess.run(
            [*_RSYNC, *selection, "files/", f"{copy}/"],
            input=b"\0".join(os.fsencode(f"./{path}") for path in paths or ()),
            capture_output=True,
            timeout=within_s,
            preexec_fn=lambda: mount_privately(target.path, work),
        )

    size = sum(size for size, _ in _list_files(target.path, paths).values())
    if shutil.disk_usage(work).free < size + FREE_BYTES_MIN:
        raise BackupFailed("full", f"a copy of the database needs {(size + FREE_BYTES_MIN) >> 20} MiB free in {work}")
    for _ in range(ATTEMPTS):
        recent_ns = time.time_ns() - 2_000_000_000  # file times are coarse
        if (done := rsync(None)).returncode not in (0, *_RSYNC_FILES_CHANGED):
            break
        with contextlib.suppress(subprocess.TimeoutExpired), _paused(cgroups_using(target)):
            before = _list_files(target.path, paths)
            for path, (_, changed_ns) in before.items():
                if changed_ns >= recent_ns or os.path.basename(path) in MAPPED_FILES:
                    _mark_outdated(copy, path)
            done = rsync(PAUSE_MAX_S)
            if done.returncode == 0 and _list_files(target.path, paths) == before:
                return
    cause = done.stderr.decode(errors="replace").partition("\n")[0] or f"it changes too much for {PAUSE_MAX_S:.0f} s"
    raise BackupFailed("method", f"cannot make a consistent copy of the database: {cause}")


def _mark_outdated(copy: Path, path: str) -> None:
    with contextlib.suppress(OSError):  # rsync creates or replaces it
        descriptor = open_beneath_no_symlinks(copy, path, os.O_PATH)
        try:
            os.utime(f"/proc/self/fd/{descriptor}", (0, 0))
        finally:
            os.close(descriptor)


def cgroups_using(target: Target) -> list[str]:
    records, _ = RecordStore(Places.of(read_master(target.master).value, target.master).records).read_all()
    found = []
    for record in records:
        if record.cgroup and record.name.startswith(f"{target.sandbox}/"):
            with contextlib.suppress(OSError):  # it has exited
                lines = Path(f"/proc/{record.init_pid}/mountinfo").read_text(errors="replace").splitlines()
                if any(f"/{target.path.parent.name}/{target.name}/" in f"{line.split()[3]}/" for line in lines):
                    found.append(record.cgroup)
    return found


@contextlib.contextmanager
def _paused(groups: Sequence[str]) -> Iterator[None]:
    """Freeze cgroups, as far as possible. A child thaws them, also if this process is killed or hangs."""
    layout = cgroups.layout()
    reader, writer = os.pipe()
    if (watchdog := os.fork()) == 0:
        try:
            os.close(writer)
            os.setsid()
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
            select.select([reader], [], [], PAUSE_MAX_S + 2)
            _thaw(groups, layout)
        finally:
            os._exit(0)
    os.close(reader)
    try:
        for group in groups:
            with contextlib.suppress(OSError):
                cgroups.freeze(group, at=layout, within_s=2.0)
        yield
    finally:
        _thaw(groups, layout)
        os.close(writer)
        os.waitpid(watchdog, 0)


def _thaw(groups: Sequence[str], layout: cgroups.Layout) -> None:
    for group in groups:
        with contextlib.suppress(OSError):
            cgroups.thaw(group, at=layout)
