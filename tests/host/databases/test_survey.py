"""The survey of hand-made directories, and whether a server would find its data in them."""

import os

import pytest

from manor.host.databases import survey as survey_module
from manor.host.databases.engines import SERVERS
from manor.host.databases.redis import REDIS
from manor.host.databases.sources import Source, find_miss
from manor.host.databases.survey import current_in, find_servers, survey, table_sizes
from manor.lithos.instance.database_files import looks_like_database

POSTGRES = "PG_VERSION global/pg_control base/1/PG_VERSION base/1/1259 base/5/PG_VERSION base/5/1259"
MYSQL = "ibdata1 mysql.ibd mysql/user.frm sys/sys_config.ibd shop/db.opt mysql.sock@"
SNAPSHOT = b"REDIS0011\xfe\x00 a key"
LOG = "appendonlydir/appendonly.aof"
LOG_FILES = f"{LOG}.manifest {LOG}.1.incr.aof"


def fill(top, names, content=SNAPSHOT):
    """Create files, each newer than the one before. A name with `@` is a symlink, and one with `!` is empty."""
    for age, name in enumerate(names.split()):
        file = top / name.rstrip("@!")
        file.parent.mkdir(parents=True, exist_ok=True)
        if name.endswith("@"):
            file.symlink_to("/elsewhere")
        else:
            file.write_bytes(b"" if name.endswith("!") else content)
            os.utime(file, (age, age))


@pytest.mark.parametrize(
    ("names", "has_tables"),
    [
        (POSTGRES, False),
        (f"{POSTGRES} base/5/16384", True),
        (f"{POSTGRES} base/5/13000", True),  # created in single-user mode
        (f"{POSTGRES} pg_tblspc/16400@", True),
        ("global/pg_control base/16390/1259", False),  # a load has created template1 again
        ("global/pg_control base@", True),
        (MYSQL, False),
        (f"{MYSQL} binlog/mysql-bin.000001", False),
        (f"{MYSQL} shop/t.ibd", True),
        (f"{MYSQL} shop/t.frm", True),  # its rows are in ibdata1
        (f"{MYSQL} general.ibd", True),
        (f"{MYSQL} billing@", True),
    ],
)
def test_updates_and_dumps_agree_on_whether_a_database_has_tables(tmp_path, names, has_tables):
    fill(tmp_path, names)
    [(path, content)] = current_in(survey(tmp_path, is_quick=True))
    assert (path, content.has_data, any(table_sizes(tmp_path))) == (".", has_tables, has_tables)


def test_only_a_complete_directory_is_a_database(tmp_path):
    fill(tmp_path / "main", POSTGRES)
    fill(tmp_path / "main/18/docker", POSTGRES)
    fill(tmp_path, "new/PG_VERSION notes/pg_control link@")
    found = {database.path: bool(database.contents) for database in survey(tmp_path)}
    assert found == {"main": True, "main/18/docker": True, "new": False}
    assert list(find_servers(tmp_path)) == ["main", "main/18/docker"]


def test_no_symlink_is_followed(tmp_path):
    fill(tmp_path / "outside", f"{POSTGRES} dump.rdb")
    (tmp_path / "volume").mkdir()
    for name, target in {"all": "", "global": "global", "cache.rdb": "dump.rdb"}.items():
        (tmp_path / "volume" / name).symlink_to(tmp_path / "outside" / target)
    assert list(survey(tmp_path / "volume", reads_headers=True)) == []
    assert list(survey(tmp_path / "volume", beneath="all")) == []
    assert list(survey(tmp_path / "missing")) == []


@pytest.mark.parametrize("limit", ["_DIRECTORIES_MAX", "_LISTED_MAX"])
def test_far_from_the_top_only_a_full_survey_looks_and_opens_no_uploads(tmp_path, monkeypatch, limit):
    monkeypatch.setattr(survey_module, limit, 2)
    fill(tmp_path, "a/cache.db a/b/cache.db a/b/c/dump.rdb")

    def files(**options):
        return [f"{path}/{content.file}" for path, content in current_in(survey(tmp_path, SERVERS, **options))]

    assert files(is_quick=True) == []
    assert files(is_quick=True, reads_headers=True) == ["a/cache.db"]
    assert files(reads_headers=True) == ["a/cache.db", "a/b/c/dump.rdb"]


def test_a_snapshot_is_known_by_its_header(tmp_path):
    fill(tmp_path, "cache.db temp-7.rdb .cache.db.before-update")
    fill(tmp_path, "package.rdb", b"another format")
    assert [content.snapshot for _, content in current_in(survey(tmp_path, reads_headers=True))] == ["cache.db"]


@pytest.mark.parametrize(
    ("names", "loads", "complaint"),
    [
        ("cache.db", "cache.db", None),
        ("cache.db", "dump.rdb", "`dbfilename` is 'dump.rdb', but this copy has 'cache.db'"),
        ("cache.db", LOG, "reads only append-only files"),
        ("_data/cache.db", "cache.db", "reads '.', but this copy has its files in '_data'"),
        (f"dump.rdb {LOG_FILES}", LOG, None),
        (f"dump.rdb {LOG_FILES}", "dump.rdb", "has newer append-only files"),
        (f"dump.rdb {LOG_FILES}!", "dump.rdb", None),  # an empty log outdates nothing
        (f"{LOG_FILES} dump.rdb", "dump.rdb", None),
        (
            LOG_FILES,
            "appendonlydir/new.aof",
            f"'new.aof' and `appenddirname` is 'appendonlydir', but this copy has '{LOG}'",
        ),
    ],
)
def test_redis_finds_only_the_current_file_that_its_settings_name(tmp_path, names, loads, complaint):
    fill(tmp_path, names)
    source = Source(REDIS.name, ".", loads.endswith(".aof"), (loads,))
    miss = find_miss(source, current_in(survey(tmp_path, reads_headers=True)))
    assert (miss is None) == (complaint is None)
    assert miss is None or complaint in REDIS.memory.describe_miss(source, miss)


def test_a_server_does_not_find_its_data_in_that_of_another_engine(tmp_path):
    fill(tmp_path, MYSQL)
    stored = current_in(survey(tmp_path))
    assert find_miss(Source("MariaDB or MySQL", "."), stored) is None
    assert find_miss(Source("PostgreSQL", "."), stored).content is None


@pytest.mark.parametrize("header", [b"REDIS0011", b"VALKEY080"])
def test_a_snapshot_under_any_name_is_a_database_among_shipped_files_too(header):
    assert looks_like_database("cache", header)
