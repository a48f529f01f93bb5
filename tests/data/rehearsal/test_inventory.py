"""The comparison of rows, on SQLite. `tests/host/databases/test_engines.py` runs the same migration on the servers."""

import contextlib
import sqlite3

import pytest

from manor.data.rehearsal import row_files
from manor.data.rehearsal.databases import Observation, SqliteReader
from manor.data.rehearsal.inventory import TableFiles
from manor.model.rehearsal.messages import ComparedDatabase, TableChange, UnreadDatabase
from tests.data.rehearsal import tables


def observe(tmp_path, before, migrate):
    """Return the result for a database that `before` creates. `migrate` is SQL, or a function of the file."""
    file = tmp_path / "volume/sub/app.db"
    file.parent.mkdir(parents=True)

    def run(statements):
        with contextlib.closing(sqlite3.connect(file)) as database:
            database.executescript(statements)

    run(before)
    observation = Observation("app", lambda: SqliteReader(tmp_path / "volume", "sub/app.db"), tmp_path / "inventory")
    migrate(file) if callable(migrate) else run(migrate)
    return observation.finish()


@pytest.mark.parametrize("batch_bytes", [1, 50, 80, 1 << 16])
def test_each_kind_of_loss_is_found_and_nothing_else(tmp_path, monkeypatch, batch_bytes):
    monkeypatch.setattr(row_files, "_BATCH_BYTES", batch_bytes)
    result = observe(tmp_path, f"pragma journal_mode = wal; {tables.BEFORE}", tables.MIGRATION)
    assert result == ComparedDatabase(name="app", tables=16, changes=tables.CHANGES)


def test_without_its_key_a_table_is_compared_by_the_other_columns(tmp_path):
    before = "create table t (id int primary key, n); insert into t values (1, 1), (2, 2), (3, 3)"
    migration = "create table u as select n from t where n > 1; drop table t; alter table u rename to t"
    changes = [TableChange(table="t", rows=3, gone_columns={"id": 3}, deleted=1)]
    assert observe(tmp_path, before, migration).changes == changes


def test_rows_with_the_same_null_key_are_counted_one_by_one(tmp_path):
    before = "create table t (id text primary key, n); insert into t values (null, 1), (null, 2), (null, 3), ('a', 4)"
    changes = [TableChange(table="t", rows=4, deleted=1, rewritten=1, rewritten_columns=("n",))]
    assert observe(tmp_path, before, "delete from t where n = 1; update t set n = 9 where n = 2").changes == changes


def test_the_tables_of_a_search_index_are_left_out(tmp_path):
    before = "create virtual table s using fts5(a); create table s_log (n); insert into s_log values (1)"
    result = observe(tmp_path, f"{before}; insert into s values ('a')", "delete from s; delete from s_log")
    assert result.changes == [TableChange(table="s_log", rows=1, deleted=1)]


@pytest.mark.parametrize(
    ("name", "columns", "is_reported"),
    [
        ("schema_migrations", "version, dirty", False),
        ("immigrations", "id, person", True),
        ("customer_migrations", "id, customer, plan, moved_at", True),
    ],
)
def test_only_a_frameworks_version_may_be_replaced_silently(tmp_path, name, columns, is_reported):
    before = f"create table {name} ({columns}); insert into {name} default values"
    changes = observe(tmp_path, before, f"delete from {name}").changes
    assert changes == [TableChange(table=name, rows=1, deleted=1)] * is_reported


def test_a_deleted_file_has_lost_its_tables(tmp_path):
    result = observe(tmp_path, "create table t (n); insert into t values (1)", lambda file: file.unlink())
    assert result.changes == [TableChange(table="t", rows=1, is_gone=True)]


def test_a_file_that_cannot_be_read_is_never_reported_as_unchanged(tmp_path):
    result = observe(tmp_path, "create table t (n)", lambda file: file.write_bytes(b"x" * 4096))
    assert result == UnreadDatabase("app", "this node's SQLite cannot read it: file is not a database")


@pytest.mark.parametrize("size", range(1, 9))
def test_the_output_is_split_into_tables_wherever_its_blocks_end(tmp_path, size):
    output, files = b"\n1\t0\n2\t0\n\n\n0\n\n", TableFiles(tmp_path)
    for start in range(0, len(output), size):
        files.write(output[start : start + size])
    assert files.rows == [0, 2, 0, 1]
    assert [(tmp_path / name).read_bytes() for name in "0123"] == [b"", b"1\t0\n2\t0\n", b"", b"0\n"]
