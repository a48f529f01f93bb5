"""Load a dump into the new database of an isolated container. Any error that may have cost data is a failure."""

from __future__ import annotations

import io
import itertools
import os
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Final

from manor.backup import dump_files, inside
from manor.backup.databases import MYSQL, POSTGRES, Server, dump_form
from manor.backup.load_errors import first_error
from manor.backup.model import BackupFailed, Target
from manor.backup.postgres_roles import RoleFinder
from manor.lithos.formats.state import Record
from manor.shell import shell_command, shell_script
from manor.shell.statuses import NO_SHELL, UNAVAILABLE

_LINE_BYTES_MAX: Final = 1 << 16


@dataclass(frozen=True, slots=True)
class Loader:
    """Methods raise BackupFailed and OSError."""

    target: Target
    container: Record
    server: Server | None  # None: the volume has no known database, or several
    dump: Path
    log: Path  # the container's output

    def load(self, command: Sequence[str]) -> None:
        """Use the volume's `restore` command, or the database's client if that is empty."""
        has_changed_settings = self.server is POSTGRES and self._run_script(shell_script("postgres_before_load"))
        if command:
            self._load_with_command(command)
        else:
            self._load_with_client()
        if has_changed_settings:
            self._run_script(shell_script("postgres_after_load"))
        if self.server is MYSQL:
            self._run_script(shell_script("mysql_after_load"))

    def _load_with_client(self) -> None:
        if self.server is None or self.server.load is None:
            volume = f"{self.target.sandbox}/{self.target.name}"
            remedy = "deploy the volume's `x-manor.backup` with a `restore` command that reads it"
            raise BackupFailed("method", f"manor knows no client for the dump of {volume}; {remedy}")
        dump_files.unpack(self.dump)
        form = dump_form(dump_files.read_head(self.dump))
        if self.server is POSTGRES:
            if form == "cluster":
                self._empty_databases(drop="all" if self._is_of_whole_server() else "ordinary", create="none")
            else:
                self._empty_databases(drop="default", create="default")
            finder = self._scan_dump()
            self._create_roles(finder)
            if form == "archive" and finder.creates_public_schema:  # pg_restore would stop, since that exists
                form = "archive-as-sql"
        self._feed(shell_command(self.server.load, form), f"the client of {self.server.name}")

    def _load_with_command(self, command: Sequence[str]) -> None:
        """Feed the dump to the volume's `restore` command.

        The command may connect to any database that the image has created, so those come back empty.
        """
        self.dump.chmod(0o644)  # so that any user can open /dev/stdin
        if self.server is POSTGRES and self._is_of_whole_server():
            self._empty_databases(drop="all", create="ordinary")
        elif self.server is POSTGRES:
            # A partial dump needs what the init scripts have created, and a complete one collides with it.
            try:
                return self._feed(command, "`restore`")
            except BackupFailed:
                if not self._empty_databases(drop="all", create="all"):
                    raise
            self._create_roles(self._scan_dump())  # only now, because the command may create them itself
        return self._feed(command, "`restore`")

    def _scan_dump(self) -> RoleFinder:
        """Return a finder that has read all of the dump's statements."""
        finder = RoleFinder()
        if dump_form(dump_files.read_head(self.dump)) == "archive":
            with dump_files.unpacked_copy(self.dump) as archive:
                as_sql = shell_command("exec pg_restore --create --file=-")
                inside.run(self.target, self.container, as_sql, source=archive, write=finder.write)
        else:
            for block in dump_files.read_blocks(self.dump):
                finder.write(block)
        return finder

    def _create_roles(self, finder: RoleFinder) -> None:
        """Create the missing roles that the dump names. If that is not possible, the load fails and names one."""
        if roles := finder.needed_roles():
            self._run_script(shell_script("postgres_roles"), finder.encoding, *roles)

    def _is_of_whole_server(self) -> bool:
        head = dump_files.read_head(self.dump)
        return head.startswith(b"--\n-- PostgreSQL database cluster dump\n") and b"\nCREATE ROLE " in head

    def _empty_databases(self, *, drop: str, create: str) -> bool:
        """Drop and create databases, and return whether manor could log in."""
        return self._run_script(shell_script("postgres_empty"), drop, create) is not None

    def _run_script(self, script: str, *arguments: str) -> bytes | None:
        """Return its output, or None if the container lacks what it needs."""
        output = inside.OutputHead()
        ended = inside.run(self.target, self.container, shell_command(script, *arguments), write=output.write)
        if ended.status in (UNAVAILABLE, NO_SHELL):
            return None
        ended.require_success("setting up the database for the dump")
        return output.content

    def _feed(self, words: Sequence[str], subject: str) -> None:
        os.utime(self.dump, (0, 0))
        with self.log.open("rb") as log, tempfile.TemporaryFile(dir=self.log.parent) as output:
            log.seek(0, io.SEEK_END)
            ended = inside.run(self.target, self.container, words, source=self.dump, write=output.write)
            if self.server is POSTGRES:
                self._run_script(":")  # by its end, manor-init has copied the earlier output to the log
            output.seek(0)
            client_lines = itertools.chain(ended.errors.splitlines(), _lines(output))
            error = first_error(client_lines, _lines(log) if self.server is POSTGRES else ())
        if error is not None:
            raise BackupFailed("method", f"{subject} failed {error}")
        ended.require_success(subject)
        if _is_unread(self.dump):
            raise BackupFailed("method", f"{subject} did not read the dump; make it read its standard input")


def _is_unread(dump: Path) -> bool:
    """Return whether the dump's access time is still 0, on a file system that records access times."""
    if dump.stat().st_atime != 0:
        return False
    dump_files.read_head(dump)
    return dump.stat().st_atime != 0


def _lines(file: IO[bytes]) -> Iterator[str]:
    while line := file.readline(_LINE_BYTES_MAX):
        yield line.decode(errors="replace")
