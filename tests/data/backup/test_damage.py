"""Corrupt databases fail their drill, and a backup into a damaged repository restores or fails."""

import contextlib
import random
import shutil
import sqlite3

import pytest

from manor.config.errors import ManorError
from manor.data.backup import damage, drill, restore, take
from manor.data.backup.restic import RepositoryDamaged, classify
from manor.host.databases.sqlite import check_sqlite_files
from manor.verwalter.backup_files import read_backup_status
from manor.verwalter.health.backup_errors import describe_backup_errors
from tests.data.backup.test_dumps import MARIADB, MONGO, MYSQL, POSTGRES, PSQL, Database
from tests.data.backup.test_loads import refusal
from tests.data.backup.test_methods import drill_result, node  # noqa: F401
from tests.data.backup.test_node import KEY
from tests.lithos.conftest import guest, machine  # noqa: F401


def overwrite(file, offset):
    with file.open("r+b") as opened:
        opened.seek(offset)
        opened.write(b"\xff" * 64)


@pytest.mark.system
@pytest.mark.slow
def test_a_backup_into_a_damaged_repository_restores_or_fails(machine, node, tmp_path, monkeypatch):  # noqa: F811
    def data_file():
        return max(machine.root.glob("repository/data/*/*"), key=lambda file: file.stat().st_size)

    def problems():
        return describe_backup_errors(read_backup_status(node.status_file), 0)

    monkeypatch.setattr(damage, "_SLOW_CHECK_S", float("inf"))
    volume = node.target(KEY).path
    volume.mkdir(parents=True)
    (volume / "rows").write_bytes(rows := random.Random(1).randbytes(100_000))
    node.publish_due_times({KEY: None})
    take.back_up(node, KEY)

    data_file().unlink()
    snapshot = take.back_up(node, KEY)
    assert "the repository is damaged" in problems()
    assert (restore.fetch(node, snapshot, tmp_path / "fetched").data / "rows").read_bytes() == rows
    assert (damage.check_repository(node, KEY), problems()) == (None, None)

    overwrite(data_file(), 1000)
    result = drill.run_drill(node, KEY)
    assert result.failed and result.text.startswith("the repository is damaged")
    with pytest.raises(RepositoryDamaged):
        take.back_up(node, KEY)
    assert node.restic().snapshots(KEY)[-1].id.startswith(snapshot.id)


@pytest.mark.parametrize(
    ("errors", "is_damage"),
    [
        ("Load(<data/64eadf788f>, 2097286, 0) returned error, retrying after 552ms: file does not exist", True),
        ("{<data/f349725e>} not found in the index", True),
        ("LoadRaw(<index/bda3e97278>): invalid data returned", True),
        ("Fatal: unable to open config file: Lstat: file does not exist", False),
        ("List(data) returned error: connection refused\nFatal: repository contains errors", False),
    ],
)
def test_damage_is_told_from_other_failures(errors, is_damage):
    assert isinstance(classify(errors), RepositoryDamaged) == is_damage


@pytest.mark.system
def test_sqlite_is_checked_with_its_log(tmp_path):
    (tmp_path / "live").mkdir()
    with contextlib.closing(sqlite3.connect(tmp_path / "live/app.db", isolation_level=None)) as database:
        database.executescript("pragma journal_mode = wal; create table t (n); insert into t values (1)")
        database.create_function("own", 1, abs, deterministic=True)
        database.executescript("create index i on t (own(n)); pragma wal_checkpoint; insert into t values (2)")
        volume = shutil.copytree(tmp_path / "live", tmp_path / "copy")
    (volume / "app.db").chmod(0o600)
    overwrite(volume / "app.db", 4096)  # the log has a later version of this page
    assert check_sqlite_files(volume) == ["SQLite's integrity check passed"]
    assert (volume / "app.db").stat().st_mode & 0o777 == 0o600
    overwrite(tmp_path / "live/app.db", 4096)
    with pytest.raises(ManorError, match=r"integrity check failed on 'app\.db'"):
        check_sqlite_files(tmp_path / "live")


def assert_drill_finds_corruption(database, check, file, offset):
    take.back_up(database.node, KEY)
    assert f"; {check} passed; " in drill_result(database.node).text
    database.machine.stop()
    overwrite(database.node.target(KEY).path / file, offset)
    take.back_up(database.node, KEY)
    result = drill_result(database.node)
    assert result.failed and result.text.startswith(f"{check} failed on the restored data"), result.text


@pytest.mark.system
@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("check", ["pg_amcheck", pytest.param("pg_dumpall", marks=pytest.mark.backups)])
def test_a_corrupt_postgres_fails_its_drill(machine, node, request, check):  # noqa: F811
    start = POSTGRES.format(options="")
    if check == "pg_dumpall":
        start = f"rm /usr/lib/postgresql/*/bin/pg_amcheck; {start}"
    database = Database(machine, node, request, start, PSQL)
    [file] = database.query(f"select pg_relation_filepath($${'t_pkey' if check == 'pg_amcheck' else 't'}$$)")
    assert_drill_finds_corruption(database, check, file, 0)


@pytest.mark.system
@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.backups
def test_a_corrupt_mariadb_fails_its_drill(machine, node, request):  # noqa: F811
    database = Database(machine, node, request, MARIADB.format(options=""), MYSQL)
    database.query("create table gone (n int); create view outdated as select n from gone; drop table gone")
    database.query("create table `odd ``name` (n int)")
    assert_drill_finds_corruption(database, "CHECK TABLE", "shop/t.ibd", 3 * 16384 + 100)


MONGODB = """
if [ ! -e WiredTiger ]; then
    mongod --dbpath /data --port 27018 --fork --logpath /tmp/log
    mongo --port 27018 admin --eval 'db.createUser({user: "root", pwd: "s3cret", roles: ["root"]})'
    mongo --port 27018 shop --eval 'db.t.insertOne({_id: 0})'
    mongod --dbpath /data --shutdown
fi
exec mongod --dbpath /data --auth --bind_ip_all
"""


@pytest.mark.system
@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.backups
def test_mongodb_fails_a_load_with_errors_and_a_drill_if_corrupt(machine, node, request):  # noqa: F811
    variables = "MONGO_INITDB_ROOT_USERNAME: root, MONGO_INITDB_ROOT_PASSWORD: s3cret"
    database = Database(machine, node, request, MONGODB, MONGO, variables, servers="mongo5")
    dump = database.dump("mongodump -u root -p s3cret --archive")
    assert "1 document(s) failed" in refusal(node, dump, "mongorestore -u root -p s3cret --archive")
    [table] = database.query("db.t.stats({indexDetails: true}).indexDetails._id_.uri")
    assert_drill_finds_corruption(database, "validate", f"{table.rpartition(':')[2]}.wt", 4096)
