"""Have a restored PostgreSQL do an archive recovery, which begins a timeline that the database has never had.

After a crash recovery it would write other WAL under names that the user's archive and standbys already have.

The server replays its `pg_wal`, which ends at the position to restore, and finds nothing more in the archive.
It gets no `recovery_target_lsn`. Without a backup label, a base is consistent only at the end of `pg_wal`: PostgreSQL
11, 15 and 18 exit at an earlier target, with "requested recovery stop point is before consistent recovery point".
"""

from __future__ import annotations

import contextlib
import os
import struct
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from manor.data.backup.continuous import wal_files
from manor.data.backup.continuous.model import segment_name
from manor.data.backup.continuous.wal_files import HISTORY_NAME, SEGMENT_NAME, Control, opened_directory
from manor.host.databases.survey import find_servers
from manor.host.kernel.files import remove_tree

ISOLATED_VARIABLES: Final = {"POSTGRESQL_PERFORM_RESTORE": "yes"}  # or Bitnami's image deletes the request
_SETTINGS: Final = "postgresql.auto.conf"
_OWN_SETTINGS: Final = "postgresql.auto.conf.manor"  # the database's, while it recovers
_SIGNAL: Final = "recovery.signal"
_OLD_SIGNAL: Final = "recovery.conf"  # of PostgreSQL 11, which also has the settings
_SIGNAL_SINCE_VERSION: Final = 1200  # of `pg_control`
_KEEP_SIZE_SINCE_VERSION: Final = 1300
_TIMELINES_AHEAD_MAX: Final = 10_000  # a container can write any number
_PAGE_HEADER: Final = struct.Struct("<4xIQ")  # the page's timeline and position
_RECOVERY: Final = f"""
restore_command = 'exit 1'
archive_cleanup_command = ''
recovery_end_command = 'mv -f {_OWN_SETTINGS} {_SETTINGS} || true'
"""
# Those of an earlier recovery may still be set.
_NO_TARGET: Final = "".join(f"recovery_target{kind} = ''\n" for kind in ("", "_lsn", "_name", "_time", "_xid"))


@dataclass(frozen=True, slots=True)
class DataDirectory:
    """PostgreSQL's, in content that no server uses yet. Methods raise OSError."""

    volume: Path
    path: str  # relative to the volume
    timeline: int = 0  # that a recovery must follow, if that is not the one in `pg_control`
    forked_at: int = 0  # the position at which that timeline has begun

    @property
    def control(self) -> Control:
        return wal_files.read_control(self.volume, self.path)

    @property
    def can_recover(self) -> bool:
        """Whether it is a primary that has its WAL, with all that an archive recovery needs."""
        try:
            control = self.control
            has_wal = wal_files.read_sizes(self.volume, self.path, control) is not None
        except OSError:  # `pg_wal` is a link to another volume
            return False
        is_standby = wal_files.is_standby(self.volume, self.path)
        return has_wal and control.is_supported and control.logs_all_changes and not is_standby

    @property
    def has_settings(self) -> bool:
        """Whether `postgresql.conf` is here. An image that keeps it elsewhere may also delete a request."""
        return "postgresql.conf" in self._names(".")

    def reserve_timelines(self, last: int, contents: Sequence[Path]) -> None:
        """Provide a history file for each timeline up to `last` and those in the volume's other `contents`.

        The server takes the first number that has none.
        """
        control = self.control
        histories: dict[str, bytes] = {}
        for content, directory in _other_databases(contents):
            with contextlib.suppress(OSError):
                other = wal_files.read_control(content, directory)
                if other.system_id == control.system_id:
                    last = max(last, other.timeline)
                    histories |= wal_files.read_histories(content, directory)
        present = self._names("pg_wal")
        for timeline in range(2, min(max(last, control.timeline), control.timeline + _TIMELINES_AHEAD_MAX) + 1):
            if (name := _history_name(timeline)) not in present:
                unknown = self._deduce_history(control) if timeline == control.timeline else b"# abandoned\n"
                self._write(f"pg_wal/{name}", histories.get(name, unknown))
        # The second copy of a lost node's WAL has no history files, and another content's may be a deduced one.
        if self.timeline and (name := _history_name(self.timeline)) not in present:
            inherited = self._read(f"pg_wal/{_history_name(control.timeline)}")
            self._write(f"pg_wal/{name}", inherited + _history_line(control.timeline, self.forked_at).encode())

    def request_recovery(self, settings: str = "") -> None:
        """Make the next start an archive recovery. At its end, the server puts its own settings back."""
        own = self._own_settings()
        self._write(_OWN_SETTINGS, own)
        settings += "hot_standby = off\n"  # or `max_connections` and the like could not be lower than in the backup
        if self.control.version >= _SIGNAL_SINCE_VERSION:
            settings += f"{_RECOVERY}{_NO_TARGET}recovery_target_timeline = '{self.timeline or 'current'}'\n"
            self._write(_SIGNAL, b"")
        else:
            target = f"recovery_target_timeline = '{self.timeline}'\n" if self.timeline else ""
            self._write(_OLD_SIGNAL, f"{_RECOVERY}{target}".encode())
        self._write(_SETTINGS, b"\n".join((own, settings.encode())))
        self._mark_archived()

    @contextlib.contextmanager
    def recovering_in_isolation(self) -> Iterator[None]:
        """Request a recovery for the block, in which a server runs that cannot reach the user's archive."""
        before = self.control
        keep = "wal_keep_size = '4GB'" if before.version >= _KEEP_SIZE_SINCE_VERSION else "wal_keep_segments = 256"
        own = self._own_settings()
        self.request_recovery(f"archive_command = ''\n{keep}\n")
        try:
            yield
        finally:
            self._write(_SETTINGS, own)
            with self._opened(".") as top:
                for name in (_OWN_SETTINGS, _SIGNAL, _OLD_SIGNAL, "recovery.done"):
                    remove_tree(name, dir_fd=top)
            if (timeline := self.control.timeline) != before.timeline:
                self._mark_unarchived(timeline)

    def fork_position(self) -> int:
        """Return where the present timeline has begun."""
        lines = self._read(f"pg_wal/{_history_name(self.control.timeline)}").decode(errors="replace").splitlines()
        high, low = lines[-1].split("\t")[1].split("/")
        return int(high, 16) << 32 | int(low, 16)

    def _own_settings(self) -> bytes:
        """Return the settings without a request, which a backup has if it was taken before the first start."""
        names = set(self._names("."))
        is_requested = _OWN_SETTINGS in names and not names.isdisjoint((_SIGNAL, _OLD_SIGNAL))
        return self._read(_OWN_SETTINGS if is_requested else _SETTINGS)

    def _deduce_history(self, control: Control) -> bytes:
        """Return a history that suffices to replay a base that lacks its own.

        A timeline's first segment begins with pages of earlier ones, which the server must expect.
        """
        sizes = wal_files.read_sizes(self.volume, self.path, control)
        assert sizes is not None
        segment_bytes, page_bytes = sizes
        start = control.redo - control.redo % segment_bytes
        name = segment_name(control.timeline, start, segment_bytes)
        with wal_files.opened(self.volume, f"{self.path}/pg_wal/{name}") as file:
            offsets = range(0, control.redo - start + 1, page_bytes)
            timelines = {_PAGE_HEADER.unpack(os.pread(file, _PAGE_HEADER.size, offset))[0] for offset in offsets}
        lines = [_history_line(earlier, start) for earlier in sorted(timelines) if 0 < earlier < control.timeline]
        return "".join(("# the original file is lost\n", *lines)).encode()

    def _mark_archived(self) -> None:
        """Keep the restored WAL out of the user's archive, which has got it from the original, and maybe more of it."""
        with self._opened("pg_wal") as wal, contextlib.suppress(FileExistsError):
            os.mkdir("archive_status", dir_fd=wal)
            with self._opened("pg_wal/archive_status") as created:
                self._give_to_server(created, os.fstat(wal).st_mode)
        for name in self._names("pg_wal"):
            if SEGMENT_NAME.fullmatch(name) or HISTORY_NAME.fullmatch(name):
                self._write(f"pg_wal/archive_status/{name}.done", b"")
        with self._opened("pg_wal/archive_status") as statuses:
            for name in os.listdir(statuses):
                if name.endswith(".ready"):
                    remove_tree(name, dir_fd=statuses)

    def _mark_unarchived(self, timeline: int) -> None:
        """Have a timeline's files archived again: an `archive_command` in the service's command has run regardless."""
        with self._opened("pg_wal/archive_status") as statuses:
            for name in os.listdir(statuses):
                if name.startswith(f"{timeline:08X}") and name.endswith(".done"):
                    ready = f"{name.removesuffix('.done')}.ready"
                    os.rename(name, ready, src_dir_fd=statuses, dst_dir_fd=statuses)

    def _names(self, directory: str) -> list[str]:
        return wal_files.list_names(self.volume, f"{self.path}/{directory}")

    def _opened(self, directory: str) -> AbstractContextManager[int]:
        return opened_directory(self.volume, f"{self.path}/{directory}")

    def _read(self, name: str) -> bytes:
        try:
            return wal_files.read_small_file(self.volume, f"{self.path}/{name}")
        except FileNotFoundError:
            return b""

    def _write(self, name: str, content: bytes) -> None:
        path = Path(name)
        with self._opened(str(path.parent)) as parent:
            remove_tree(path.name, dir_fd=parent)
            with open(os.open(path.name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=parent), "wb") as file:
                self._give_to_server(file.fileno(), os.fstat(parent).st_mode & 0o640)
                file.write(content)

    def _give_to_server(self, descriptor: int, mode: int) -> None:
        with wal_files.opened(self.volume, f"{self.path}/global/pg_control") as control:
            owner = os.fstat(control)
        os.fchown(descriptor, owner.st_uid, owner.st_gid)
        os.fchmod(descriptor, mode & 0o777)


def _history_name(timeline: int) -> str:
    return f"{timeline:08X}.history"


def _history_line(timeline: int, ended_at: int) -> str:
    return f"{timeline}\t{ended_at >> 32:X}/{ended_at & 0xFFFFFFFF:X}\tdeduced\n"


def _other_databases(contents: Sequence[Path]) -> Iterator[tuple[Path, str]]:
    for content in filter(Path.exists, contents):
        yield from ((content, directory) for directory, server in find_servers(content).items() if server.stream)
