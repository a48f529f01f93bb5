"""Find what a release has done to the rows of a database, whichever engine has it.

Before the release, each row becomes a line in its table's file: its primary key, and a checksum of each other value.
Afterwards, the tables that may have changed are read again, with only the columns that they had and still have.
`row_files.py` compares the two files. Functions raise ManorError, OSError.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final, Protocol

from msgspec.structs import replace

from manor.config.errors import ManorError
from manor.data.rehearsal.row_files import StoredTable, compare_rows
from manor.host.databases.capabilities import Selection, Table
from manor.host.databases.schema import MIGRATION_TABLES
from manor.model.rehearsal.messages import TableChange

# Some frameworks keep only the current version in their migration table, and rewrite that row with each migration.
# The limits keep an application's own table with such a name from being overlooked.
_VERSION_TABLE: Final = re.compile(f"(?<![a-z]){MIGRATION_TABLES}")
_VERSION_ROWS_MAX: Final = 16
_VERSION_COLUMNS_MAX: Final = 3


class Reader(Protocol):
    """A server or a SQLite file."""

    def list_tables(self) -> list[Table]: ...

    def read_rows(self, selections: Sequence[Selection], write: Callable[[bytes], object]) -> None:
        """Pass on the selections, which are all of one database, in the format that `Selection` describes."""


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
        untouched = self._find_untouched(reader, present)
        changes, suspects, selections = [], [], []
        for stored in self.tables:
            before = stored.selection.table
            now = present.get((before.database, before.name))
            if now is None:
                changes.append(replace(self._without_change(stored), is_gone=True))
            elif before not in untouched:
                key, values = (
                    tuple(column for column in columns if column in now.columns)
                    for columns in (stored.selection.key, stored.selection.values)
                )
                suspects.append(stored)
                selections.append(Selection(now, key, values))
        for stored, after in zip(suspects, _store(reader, selections, self._directory / "after"), strict=True):
            unchanged = self._without_change(stored)
            if (change := compare_rows(stored, after, unchanged)) != unchanged and not _holds_version(stored):
                changes.append(change)
        return sorted(changes, key=lambda change: change.table)

    def _find_untouched(self, reader: Reader, present: Mapping[tuple[str, str], Table]) -> set[Table]:
        """Return the tables in which each stored row is still there, and has not been written since."""
        candidates, selections = [], []
        for stored in self.tables:
            before = stored.selection.table
            if (now := present.get((before.database, before.name))) is not None and _can_count_untouched(before, now):
                candidates.append(stored)
                selections.append(Selection(replace(now, source=before.untouched), ("count",), ()))
        counts = _store(reader, selections, self._directory / "untouched")
        pairs = zip(candidates, counts, strict=True)
        return {
            stored.selection.table for stored, count in pairs if count.file.read_bytes() == b"%d\t0\n" % stored.rows
        }

    def _without_change(self, stored: StoredTable) -> TableChange:
        name = self.name_of(stored.selection.table)
        return TableChange(table=name, rows=stored.rows, is_uncounted=stored.is_uncounted)


def _can_count_untouched(before: Table, now: Table) -> bool:
    return bool(before.untouched) and before.stamp == now.stamp and set(before.column_ids) <= set(now.column_ids)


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
