"""Find what a release has done to the rows of a database, whichever engine has it.

Before the release, each row becomes a line in its table's file: its primary key, and a checksum of each other value.
Afterwards, the tables that may have changed are read again, with only the columns that they had and still have. Both
files are sorted and merged on disk, so a table of any size takes little memory. Functions raise ManorError, OSError.
"""

from __future__ import annotations

import filecmp
import itertools
import os
import re
import subprocess
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple, Protocol

from msgspec.structs import replace

from manor.config.errors import ManorError
from manor.config.program_errors import last_errors
from manor.host.databases.capabilities import Selection, Table
from manor.host.databases.schema import MIGRATION_TABLES
from manor.model.rehearsal.messages import TableChange

# Some frameworks keep only the current version in their migration table, and rewrite that row with each migration.
# The limits keep an application's own table with such a name from being overlooked.
_VERSION_TABLE: Final = re.compile(f"(?<![a-z]){MIGRATION_TABLES}")
_VERSION_ROWS_MAX: Final = 16
_VERSION_COLUMNS_MAX: Final = 3
_BYTE_ORDER: Final = {"PATH": os.defpath, "LC_ALL": "C"}
_SORT_MEMORY: Final = "48M"


class Reader(Protocol):
    """A server or a SQLite file."""

    def list_tables(self) -> list[Table]: ...

    def read_rows(self, selections: Sequence[Selection], write: Callable[[bytes], object]) -> None:
        """Pass on the selections, which are all of one database, in the format that `Selection` describes."""


class StoredTable(NamedTuple):
    selection: Selection
    file: Path
    rows: int

    @property
    def is_uncounted(self) -> bool:
        return self.selection.table.is_unlogged and not self.rows


class Inventory:
    """The rows that a database had at one time, in a new directory."""

    def __init__(self, reader: Reader, directory: Path) -> None:
        self._directory = directory
        directory.mkdir()
        tables = reader.list_tables()
        self._has_several_databases = len({table.database for table in tables}) > 1
        selections = [
            Selection(table, table.key, tuple(column for column in table.columns if column not in table.key))
            for table in tables
        ]
        self.tables = _store(reader, selections, directory / "before")

    def name_of(self, table: Table) -> str:
        return f"{table.database}.{table.name}" if self._has_several_databases else table.name

    def find_changes(self, reader: Reader) -> list[TableChange]:
        """Compare the inventory with what the database has now. Call it only once."""
        present = {(table.database, table.name): table for table in reader.list_tables()}
        changes, suspects, selections = [], [], []
        for stored in self.tables:
            before = stored.selection.table
            now = present.get((before.database, before.name))
            if now is None:
                changes.append(replace(self._without_change(stored), is_gone=True))
            elif not _is_untouched(before, now):
                key, values = (
                    tuple(column for column in columns if column in now.columns)
                    for columns in (stored.selection.key, stored.selection.values)
                )
                suspects.append(stored)
                selections.append(Selection(now, key, values))
        for stored, after in zip(suspects, _store(reader, selections, self._directory / "after"), strict=True):
            unchanged = self._without_change(stored)
            if (change := _compare(stored, after, unchanged)) != unchanged and not _holds_version(stored):
                changes.append(change)
        return sorted(changes, key=lambda change: change.table)

    def _without_change(self, stored: StoredTable) -> TableChange:
        name = self.name_of(stored.selection.table)
        return TableChange(table=name, rows=stored.rows, is_uncounted=stored.is_uncounted)


def _is_untouched(before: Table, now: Table) -> bool:
    return bool(before.stamp) and before.stamp == now.stamp and set(before.column_ids) <= set(now.column_ids)


def _holds_version(stored: StoredTable) -> bool:
    table = stored.selection.table
    is_small = stored.rows <= _VERSION_ROWS_MAX and len(table.columns) <= _VERSION_COLUMNS_MAX
    return is_small and bool(_VERSION_TABLE.search(table.name.lower()))


def _store(reader: Reader, selections: Sequence[Selection], directory: Path) -> list[StoredTable]:
    directory.mkdir()
    files = TableFiles(directory)
    for _, of_database in itertools.groupby(selections, lambda selection: selection.table.database):
        reader.read_rows(list(of_database), files.write)
    if len(files.rows) != len(selections):
        raise ManorError(f"its client has printed {len(files.rows)} of {len(selections)} tables")
    return [StoredTable(one, directory / str(index), files.rows[index]) for index, one in enumerate(selections)]


class TableFiles:
    """Splits a reader's output into the files `0`, `1` and so on, one for each table."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._is_at_line_start = True
        self._current_rows = 0
        # These are the numbers of rows in the tables that have ended.
        self.rows: list[int] = []

    def write(self, block: bytes) -> None:
        while block:
            has_ended = self._is_at_line_start and block.startswith(b"\n")
            part = b"" if has_ended else block[: block.find(b"\n\n") + 1 or None]
            with (self._directory / str(len(self.rows))).open("ab") as file:
                file.write(part)
            if has_ended:
                self.rows.append(self._current_rows)
                self._current_rows = 0
            else:
                self._current_rows += part.count(b"\n")
                self._is_at_line_start = part.endswith(b"\n")
            block = block[len(part) or 1 :]


def _compare(before: StoredTable, after: StoredTable, change: TableChange) -> TableChange:
    columns = [*before.selection.key, *before.selection.values]
    kept = [*after.selection.key, *after.selection.values]
    file = before.file
    if gone := [column for column in columns if column not in kept]:
        change = replace(change, gone_columns={name: _count_values(file, columns.index(name)) for name in gone})
        fields = ",".join(str(columns.index(name) + 1) for name in gone)
        with (file := before.file.with_suffix(".kept")).open("wb") as output:
            output.writelines(_run("cut", "--complement", "-f", fields, before.file))
    if filecmp.cmp(file, after.file, shallow=False):
        return change
    for unsorted in (file, after.file):
        list(_run("sort", "-S", _SORT_MEMORY, "-T", unsorted.parent, "-o", unsorted, unsorted))
    if before.selection.key and after.selection.key == before.selection.key:
        # `comm` prints the lines that only one file has, and marks those of the second with its delimiter.
        return _match_rows(_run("comm", "-3", "--output-delimiter=\t", file, after.file), after.selection, change)
    missing = sum(1 for _ in _run("comm", "-23", file, after.file))
    deleted = max(0, before.rows - after.rows)
    return replace(change, deleted=deleted, rewritten=missing - deleted)


def _match_rows(differences: Iterable[bytes], selection: Selection, change: TableChange) -> TableChange:
    """Count the rows that only the first file has, and those that both have with other values."""
    size = len(selection.key)
    deleted = rewritten = filled = 0
    overwritten: set[int] = set()
    # Each line ends with a constant, so its number of fields tells its file, even if its key is empty.
    rows = (line.split(b"\t") for line in differences)
    length = size + len(selection.values) + 1
    for _, group in itertools.groupby(rows, lambda fields: fields[-length:][:size]):
        old, new = list[list[bytes]](), list[list[bytes]]()
        for fields in group:
            (old if len(fields) == length else new).append(fields[-length:][size:])
        deleted += max(0, len(old) - len(new))
        for was, now in zip(old, new, strict=False):
            lost = [index for index, value in enumerate(was) if value and value != now[index]]
            overwritten.update(lost)
            rewritten += bool(lost)
            filled += not lost
    columns = tuple(selection.values[index] for index in sorted(overwritten))
    return replace(change, deleted=deleted, rewritten=rewritten, rewritten_columns=columns, filled=filled)


def _count_values(file: Path, index: int) -> int:
    return sum(line != b"\n" for line in _run("cut", "-f", str(index + 1), file))


def _run(*words: str | Path) -> Iterator[bytes]:
    """Yield the lines of a program's output."""
    with subprocess.Popen(words, env=_BYTE_ORDER, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as program:
        assert program.stdout is not None and program.stderr is not None
        yield from program.stdout
        errors = program.stderr.read()
    if program.returncode != 0:
        raise ManorError(f"`{words[0]}` failed: {last_errors(errors) or f'status {program.returncode}'}")
