"""A dump counts only if it brings its tables back, whatever the service has created or its variables say."""

import contextlib
import gzip
import os
import sqlite3
import subprocess
from pathlib import Path

import pytest

from manor.data.backup.dump_coverage import has_tables, require_tables
from manor.data.backup.model import BackupFailed, Target
from manor.host.databases.sqlite import load_into_empty
from manor.host.shell import shell_script
from manor.host.volumes.capture import CaptureFailed, capture
from manor.model.schedule_parts import Schedule
from tests.host.volumes.test_capture import is_accepted


def sql(path, script):
    with contextlib.closing(sqlite3.connect(path, isolation_level=None)) as database:
        *statements, last = script.split(";")
        database.executescript(";".join(statements))
        return database.execute(last).fetchall()


def dump(path):
    return b"".join(capture(["sqlite3", str(path), ".dump"]))


def target_at(path):
    return Target("shop", "data", path, Schedule(), Path("master.yaml"))


def test_the_dump_of_a_locked_or_missing_sqlite_database_is_no_backup(tmp_path):
    sql(tmp_path / "app.db", "create table t (n); insert into t values (1)")
    assert b"INSERT INTO t VALUES(1);" in dump(tmp_path / "app.db")
    with contextlib.closing(sqlite3.connect(tmp_path / "app.db", isolation_level=None)) as writer:
        writer.execute("begin exclusive")
        with pytest.raises(CaptureFailed, match=r"database is locked.*\.timeout"):
            dump(tmp_path / "app.db")
    with pytest.raises(CaptureFailed, match="no tables"):
        dump(tmp_path / "typo.db")


@pytest.mark.parametrize("pack", [bytes, gzip.compress])
def test_each_of_several_sqlite_dumps_must_be_whole(pack):
    start = b"PRAGMA foreign_keys=OFF;\nBEGIN TRANSACTION;\n"
    rows = b"CREATE TABLE t(n);\n" + b"INSERT INTO t VALUES('ROLLBACK; -- due to errors');\n" * 200
    whole = start + rows + b"COMMIT;\n"
    assert is_accepted(pack(whole + start + b"COMMIT;\n"))
    for broken in (rows, b"ROLLBACK; -- due to errors\n", rows + b"/****** CORRUPTION ERROR *******/\nCOMMIT;\n"):
        assert not is_accepted(pack(whole + start + broken))
    assert not is_accepted(pack(start + b"ROLLBACK; -- due to errors\n" + whole))


@pytest.fixture
def volume(tmp_path):
    """As a service leaves it after its first start, with the database still open."""
    volume = tmp_path / "data"
    volume.mkdir()
    sql(volume / "cache.db", "create table c (n)")
    with contextlib.closing(sqlite3.connect(volume / "app.db", isolation_level=None)) as service:
        service.executescript("pragma journal_mode = wal; create table t (n); insert into t values (0)")
        (volume / "app.db").chmod(0o640)
        yield volume


def load(volume, script):
    def run():
        if subprocess.run(["sqlite3", "-bail", volume / "app.db"], input=script, text=True, check=False).returncode:
            raise BackupFailed("method", "it failed")

    load_into_empty(volume, volume.with_name("aside"), run)


@pytest.mark.parametrize(
    ("script", "rows"),
    [
        ("create table t (n); insert into t values (0), (1);", [0, 1]),
        ("create table if not exists t (n); insert into t values (0), (1);", [0, 1]),
        ("insert into t values (1);", [0, 1]),  # only data
        ("drop table t; create table t (n); insert into t values (1);", [1]),
    ],
)
def test_an_sqlite_dump_neither_collides_with_the_services_tables_nor_adds_to_them(volume, script, rows):
    load(volume, script)
    assert sql(volume / "app.db", "select n from t") == [(row,) for row in rows]
    assert sql(volume / "cache.db", "select count(*) from c") == [(0,)]
    assert (volume / "app.db").stat().st_mode & 0o777 == 0o640


def test_the_services_own_tables_do_not_pass_for_those_of_a_dump(volume, tmp_path):
    load(volume, "begin; rollback;")
    with pytest.raises(BackupFailed, match="the dump has no tables"):
        require_tables(target_at(tmp_path / "lost"), volume, True)


@pytest.mark.parametrize(
    ("empty", "table"),
    [
        (["global/pg_control", "PG_VERSION", "base/5/1259", "base/16384/2619"], "base/16384/16385"),
        (["ibdata1", "mysql/user.MAD", "sys/sys_config.ibd", "shop/db.opt"], "shop/t.ibd"),
    ],
    ids=["postgres", "mysql"],
)
def test_a_dump_of_the_wrong_database_is_refused(tmp_path, empty, table):
    live, loaded = tmp_path / "live", tmp_path / "loaded"
    for file in [*(directory / name for name in empty for directory in (live, loaded)), live / table]:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text("page")
    target = target_at(live)
    assert (has_tables(target, live), has_tables(target, loaded)) == (True, False)
    for had_tables in (True, None):
        with pytest.raises(BackupFailed, match="the dump has no tables"):
            require_tables(target, loaded, had_tables)
    require_tables(target, loaded, False)  # a backup from before the first table
    (loaded / table).touch()
    require_tables(target, loaded, True)


def run_with_clients(directory, script, clients, variables):
    for name, text in clients.items():
        (directory / name).write_text(f"#!/bin/sh\n{text}\n")
        (directory / name).chmod(0o755)
    environment = {"PATH": f"{directory}:{os.defpath}", **variables}
    return subprocess.check_output(["sh", "-ec", shell_script(script), "sh", "sql"], env=environment, text=True).strip()


@pytest.mark.parametrize(
    ("variables", "has_socket", "used"),
    [
        ({"PGHOST": "db", "PGSSLMODE": "require"}, True, ""),
        ({"PGHOST": "pgbouncer"}, False, "127.0.0.1"),
        ({"PGHOSTADDR": "192.0.2.1", "PGSERVICE": "main"}, True, ""),
        ({"PGHOST": "/tmp"}, True, "/tmp"),
        ({"PGHOST": "localhost"}, False, "localhost"),
    ],
)
@pytest.mark.parametrize("script", ["postgres_dump", "postgres_load"])
def test_postgres_clients_stay_in_their_container(tmp_path, script, variables, has_socket, used):
    client = 'echo "$PGHOST$PGHOSTADDR$PGSERVICE$PGSSLMODE"'
    clients = {"psql": client, "pg_dumpall": client, "pg_isready": f"exit {0 if has_socket else 2}"}
    assert run_with_clients(tmp_path, script, clients, variables) == used


@pytest.mark.parametrize(
    ("variables", "has_socket", "used"),
    [
        ({"MYSQL_HOST": "db"}, True, ""),
        ({"MARIADB_HOST": "db"}, False, "127.0.0.1"),
        ({"MYSQL_HOST": "::1"}, True, "::1"),
    ],
)
def test_mysql_clients_stay_in_their_container(tmp_path, variables, has_socket, used):
    failure = "" if has_socket else "echo 'ERROR 2002 (HY000): no socket' >&2; exit 1"
    clients = {"mariadb": failure, "mariadb-dump": 'echo "$MYSQL_HOST$MARIADB_HOST"'}
    assert run_with_clients(tmp_path, "mysql_dump", clients, variables) == used
