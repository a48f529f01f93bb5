"""Observe the databases of a copy: their rows before and after the release, and their locks in between."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from manor.config.errors import ManorError
from manor.config.polling import wait_for
from manor.config.program_errors import last_errors
from manor.data.backup import inside
from manor.data.backup.databases import VolumeServer, servers_on
from manor.data.backup.model import Target
from manor.data.rehearsal.inventory import Inventory, Reader
from manor.data.rehearsal.locks import sum_locks
from manor.data.rehearsal.services import ProjectCopy
from manor.host.databases.capabilities import Engine, Rows, Selection, Table
from manor.host.databases.sqlite import parent_of
from manor.host.lithos_files.state import Record
from manor.host.shell import shell_command
from manor.host.shell.statuses import NO_SHELL, UNAVAILABLE
from manor.model.rehearsal.messages import ComparedDatabase, DatabaseResult, TableLock, UnreadDatabase

_FIRST_SAMPLE_WITHIN_S: Final = 30.0
_POLL_S: Final = 0.02
# A client writes 4 KiB at a time. To wake up for each would cost a third of the server's own work.
_FILL_S: Final = 0.003


class ServerReader(Struct, frozen=True):
    """The `Reader` of a running server. It uses the client in the server's own container."""

    target: Target
    container: Record
    rows: Rows

    def list_tables(self) -> list[Table]:
        output = bytearray()
        self._run(shell_command(self.rows.list_tables), output.extend, Path(os.devnull))
        return _decode_tables(output)

    def read_rows(self, selections: Sequence[Selection], write: Callable[[bytes], object]) -> None:
        def write_and_wait(block: bytes) -> None:
            write(block)
            if len(block) < inside.BLOCK_BYTES // 2:
                time.sleep(_FILL_S)

        with tempfile.NamedTemporaryFile() as statements:
            statements.write("".join(map(self.rows.select, selections)).encode())
            statements.flush()
            client = shell_command(self.rows.client, selections[0].table.database)
            self._run(client, write_and_wait, Path(statements.name))

    def _run(self, words: Sequence[str], write: Callable[[bytes], object], source: Path) -> None:
        ended = inside.run(self.target, self.container, words, source=source, write=write)
        if ended.status in (UNAVAILABLE, NO_SHELL):
            raise ManorError("its container lacks a shell, a client or a login")
        ended.require_success("its client")


class SqliteReader(Struct, frozen=True):
    """The `Reader` of a SQLite file in a copy of a volume."""

    volume: Path
    path: str

    def list_tables(self) -> list[Table]:
        if not os.path.lexists(self.volume / self.path):
            return []
        output = bytearray()
        self._run(b"", output.extend)
        return _decode_tables(output)

    def read_rows(self, selections: Sequence[Selection], write: Callable[[bytes], object]) -> None:
        self._run(msgspec.json.encode(selections), write)

    def _run(self, request: bytes, write: Callable[[bytes], object]) -> None:
        pipe = subprocess.PIPE
        with parent_of(self.volume, self.path) as (directory, name):
            words = [sys.executable, "-Im", "manor.host.databases.sqlite_rows", str(directory), name]
            program = subprocess.Popen(words, pass_fds=[directory], stdin=pipe, stdout=pipe, stderr=pipe)
        with program:
            assert program.stdin is not None and program.stdout is not None and program.stderr is not None
            with program.stdin:
                program.stdin.write(request)
            while block := program.stdout.read(inside.BLOCK_BYTES):
                write(block)
            errors = program.stderr.read()
        if program.returncode != 0:
            raise ManorError(f"this node's SQLite cannot read it: {last_errors(errors) or 'no message'}")


def _decode_tables(output: bytearray) -> list[Table]:
    try:
        return msgspec.json.Decoder(Table).decode_lines(output)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise ManorError(f"its list of tables is invalid: {error}") from error


def find_server_reader(copy: ProjectCopy, target: Target, directory: str, engine: Engine) -> ServerReader:
    """Return the reader of the server on a copied volume. A new release may run it on another directory there."""
    assert engine.rows is not None
    running = [container.record for container in copy.containers.values() if container.is_running]
    servers: list[VolumeServer] = [one for one in servers_on(target.path, running) if one.engine.name == engine.name]
    server = min(servers, key=lambda server: server.directory != directory, default=None)
    if server is None:
        raise ManorError(f"no service runs {engine.name} on the volume `{target.name}`")
    return ServerReader(target, server.container, engine.rows)


class LockWatch:
    """Samples a server's locks into a file, until `finish` or the server's end. Raises ManorError, OSError."""

    def __init__(self, server: ServerReader, file: Path) -> None:
        self._file = file
        with open(os.devnull, "r+b") as null, file.open("wb") as output:
            stdio = [null.fileno(), output.fileno(), null.fileno()]
            self._connection = inside.start(
                server.target, server.container, shell_command(server.rows.watch_locks), stdio
            )
        self.has_samples = bool(wait_for(lambda: file.stat().st_size, _FIRST_SAMPLE_WITHIN_S, _POLL_S))

    def finish(self, inventory: Inventory) -> list[TableLock] | None:
        """Return the locks on the tables that existed before; nobody waits for a new table."""
        self._connection.close()
        tables = (stored.selection.table for stored in inventory.tables)
        names = {id: inventory.name_of(table) for table in tables for id in table.lock_ids}
        with self._file.open(errors="replace") as lines:
            return sum_locks(lines, names) if self.has_samples else None


class Observation:
    """One database from before the release to after it. What cannot be read is part of the result, and no error."""

    def __init__(self, name: str, find_reader: Callable[[], Reader], directory: Path) -> None:
        self._name, self._find_reader = name, find_reader
        self._inventory: Inventory | UnreadDatabase
        self._watch: LockWatch | None = None
        try:
            reader = find_reader()
            self._inventory = Inventory(reader, directory)
            if isinstance(reader, ServerReader) and reader.rows.watch_locks:
                self._watch = LockWatch(reader, directory / "locks")
        except (ManorError, OSError) as error:
            self._inventory = UnreadDatabase(name, str(error))

    def finish(self) -> DatabaseResult:
        if isinstance(self._inventory, UnreadDatabase):
            return self._inventory
        locks = None if self._watch is None else self._watch.finish(self._inventory)
        try:
            changes = self._inventory.find_changes(self._find_reader())
        except (ManorError, OSError) as error:
            return UnreadDatabase(self._name, str(error))
        tables = self._inventory.tables
        uncounted = tuple(self._inventory.name_of(stored.selection.table) for stored in tables if stored.is_uncounted)
        return ComparedDatabase(name=self._name, tables=len(tables), uncounted=uncounted, changes=changes, locks=locks)
