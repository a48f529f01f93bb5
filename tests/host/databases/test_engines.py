"""Every engine, crossed with every layout of its volume and every capability. With real servers in lithos containers.

An engine is one row of `ROWS`. The rows with an `environment` need MANOR_TEST_SERVERS, which `make test-backups` sets.
"""

import contextlib
import json
import os
import shlex
import subprocess
import tempfile
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple

import pytest

from manor.data.backup import databases, dumps, inside, logins, restore, take
from manor.data.backup.content_check import check_staged, require_used
from manor.data.backup.model import BackupFailed, LoginTrial
from manor.data.backup.paused_copy import CannotCopy
from manor.data.rehearsal import volumes
from manor.data.rehearsal.databases import ServerReader
from manor.data.rehearsal.inventory import Inventory
from manor.host.databases.engines import SERVERS, servers_named
from manor.host.databases.schema import Unobservable
from manor.host.databases.survey import current_in, survey, table_sizes
from manor.host.kernel.files import closing_fd, remove_tree
from manor.host.shell import shell_command
from manor.host.volumes.disk.volume import Volume
from manor.lithos.fingerprints.servers import server_fingerprint
from manor.lithos.master.bootstrap import read_master_config
from tests.data.backup.places import node_at
from tests.data.backup.test_dumps import declare, store
from tests.data.backup.test_node import KEY, configure
from tests.data.rehearsal import tables
from tests.lithos.conftest import guest, machine  # noqa: F401
from tests.lithos.stand_ins.images import CACHE, make_image, unpacked_packages
from tests.lithos.stores.test_trials import start_node
from tests.waiting import wait_until


class Row(NamedTuple):
    """A server and its client, as shell scripts. `{directory}` is the data directory, and `{value}` a number."""

    engine: str
    capabilities: str
    start: str
    ping: str
    write: str
    read: str
    migrate: str = ""
    client: str = ""  # runs the SQL in its argument
    environment: str = ""
    is_nightly: bool = False  # otherwise only `make test-backups` runs it


def sql(client, table_options=""):
    create = f"create table if not exists t (n int) {table_options}"
    return {
        "ping": f"{client} 'select 1'",
        "write": f"{client} '{create}; delete from t; insert into t values ({{value}})'",
        "read": f"{client} 'select n from t'",
        "migrate": f"{client} 'alter table t add m int'",
        "client": client,
    }


def key_value(name, options="", **more):
    start = f"exec {name}-server --dir {{directory}} --requirepass s3cret --save '3600 1' {options}"
    client = f"{name}-cli -e --no-auth-warning -a s3cret"
    return Row(
        "Redis or Valkey", "memory", start, f"{client} dbsize", f"{client} set n {{value}}", f"{client} get n", **more
    )


PSQL = "psql -h 127.0.0.1 -U postgres -v ON_ERROR_STOP=1 -Atqc"
POSTGRES = Row(
    "PostgreSQL",
    "files dump logins rows check schema stream",
    """
    if [ ! -s {directory}/PG_VERSION ]; then
        gosu app initdb --no-sync --auth=trust --username=postgres {directory}
        echo 'host all all all scram-sha-256' >> {directory}/pg_hba.conf
    fi
    exec gosu app postgres -D {directory} -c listen_addresses='*' -c fsync=off
    """,
    **sql(PSQL),
)
IN_TABLESPACE = (
    "[ -d /data/space ] || (mkdir /data/space; chown app /data/space;"
    f" {PSQL} 'create tablespace space location $$/data/space$$'); {sql(PSQL, 'tablespace space')['write']}"
)
MARIADB_OPTIONS = "--no-defaults --datadir={directory} --innodb-log-file-size=4M --skip-name-resolve"
MARIADB = Row(
    "MariaDB or MySQL",
    "files dump logins rows check schema",
    f"""
    [ -d {{directory}}/mysql ] ||
        gosu app mariadb-install-db {MARIADB_OPTIONS} --auth-root-authentication-method=normal --skip-test-db
    exec gosu app mariadbd {MARIADB_OPTIONS}
    """,
    **sql("mysql -e 'create database if not exists shop' && mysql shop -Ne"),
)
MYSQL_OPTIONS = "--user=app --datadir={directory} --mysqlx=0 --bind-address=0.0.0.0 --skip-log-bin"
MYSQL_START = f"""
    rm /usr/bin/mariadb /usr/bin/mariadb-dump
    [ -d {{directory}}/mysql ] || mysqld {MYSQL_OPTIONS} --initialize-insecure
    exec mysqld {MYSQL_OPTIONS}
"""
ROWS = {
    "postgres": POSTGRES._replace(is_nightly=True),
    "postgres-tablespace": POSTGRES._replace(write=IN_TABLESPACE),
    "mariadb": MARIADB._replace(is_nightly=True),
    "mariadb-one-file": MARIADB._replace(start=f"{MARIADB.start.rstrip()} --innodb-file-per-table=0"),
    "mysql": MARIADB._replace(start=MYSQL_START, environment="mysql"),
    "redis": key_value("redis"),
    "redis-cache.db": key_value("redis", "--dbfilename cache.db", is_nightly=True),
    "redis-log": key_value("redis", "--appendonly yes"),
    "redis-log-renamed": key_value("redis", "--appendonly yes --appenddirname logs --appendfilename writes"),
    "valkey": key_value("valkey", environment="mysql"),
    "mongodb": Row(
        "MongoDB",
        "files check",
        "exec mongod --dbpath {directory} --bind_ip_all",
        ping="mongo --quiet --eval 1",
        write="mongo --quiet --eval 'db.t.replaceOne({}, {n: {value}}, {upsert: true})'",
        read="mongo --quiet --eval 'db.t.findOne().n'",
        environment="mongo5",
    ),
}
VARIANTS = ("postgres-tablespace", "mariadb-one-file")  # they differ from another row only in their files
LAYOUTS = {"top": ".", "nested": "18/docker", "deep": "a/b/c/d/e"}

CONFIG = """
executable: /bin/sh
arguments: [-ec, {start}]
environ:
  PATH: {programs}:/usr/sbin:/usr/bin:/bin
  POSTGRES_PASSWORD: s3cret
  MYSQL_USER: app
  MYSQL_PASSWORD: s3cret
writable-root: true
fileno-limit: 65536
kill-timeout: 60
volumes: {{ /data: !Volume {{ name: data }} }}
"""


class Server:
    """The service `app`, with its data at `directory`. Its other config, `moved`, looks for that elsewhere."""

    def __init__(self, machine, request, row, directory="18/docker"):  # noqa: F811
        self.row = row
        [self.engine] = servers_named(row.engine)
        [postgres] = unpacked_packages().glob("usr/lib/postgresql/*/bin")
        images = tempfile.TemporaryDirectory(dir=CACHE)
        request.addfinalizer(images.cleanup)
        prefix = row.environment and Path(os.environ["MANOR_TEST_SERVERS"], row.environment).resolve()
        programs = f"{prefix}/bin" if prefix else f"/{postgres.relative_to(unpacked_packages())}"
        configs = {}
        for name, path in (("app", Path("/data", directory)), ("moved", "/data/moved")):
            start = f"mkdir -p {path}; chown app {path}; chmod 700 {path}\n{row.start.format(directory=path)}"
            configs[f"config/{name}.yaml"] = CONFIG.format(start=json.dumps(start), programs=programs)
        make_image(Path(images.name, "v1"), configs)
        if prefix:
            subprocess.run(
                ["cp", "-al", "--parents", prefix.relative_to("/"), f"{images.name}/v1"], cwd="/", check=True
            )
        self.lithos = start_node(machine, images.name)
        self.node = node_at(machine.root)
        configure(self.node, "cluster")
        declare(self.node)
        self.target = self.node.target(KEY)
        self.start()

    def start(self):
        self.lithos.launch("app", "app")
        self.lithos.run(self.row.ping)
        wait_until(
            lambda: self.lithos.status.state == "ready" and self.lithos.status.stores, self.lithos.machine.describe
        )

    @property
    def container(self):
        [container] = inside.containers_using(self.target)
        return container

    def write(self, value):
        self.lithos.run(self.row.write.replace("{value}", str(value)))

    def read(self):
        return int(self.lithos.run(self.row.read))

    def swap_in(self, snapshot):
        restore.stage(self.node, snapshot, KEY, "transfer")
        self.lithos.stop()
        Volume(self.target.path).activate("transfer")

    def surveyed(self):
        """Return each directory with whether it has data."""
        stored = current_in(survey(self.target.path, reads_headers=True))
        assert {content.engine for _, content in stored} <= {self.engine.name}
        return {path: any(one.has_data for other, one in stored if other == path) for path, _ in stored}

    def fail_to_start_elsewhere(self):
        self.lithos.launch("moved", "app")

        def refusal():
            status = self.lithos.status
            assert status is None or status.state != "ready"
            return status and status.failed_starts and status.error

        error = wait_until(refusal, self.lithos.machine.describe)
        self.lithos.stop()
        remove_tree(self.target.path / "moved")
        return error


def case(name, *more, is_nightly=True):
    marks = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(900)]
    marks += [] if is_nightly and ROWS[name].is_nightly else [pytest.mark.backups]
    return pytest.param(ROWS[name], *(LAYOUTS[layout] for layout in more), id="-".join([name, *more]), marks=marks)


def with_capability(capability):
    names = (name for name, row in ROWS.items() if capability in row.capabilities.split() and name not in VARIANTS)
    return pytest.mark.parametrize("row", [case(name, is_nightly=False) for name in names])


def test_each_capability_of_each_engine_has_a_row():
    def capabilities(engine):
        known = ("files", "memory", "logins", "rows", "check", "schema", "stream")
        names = {name for name in known if getattr(engine, name)}
        return frozenset(names | {"dump"} if engine.dump.script else names)

    declared = {(engine.name, capabilities(engine)) for engine in SERVERS if capabilities(engine)}
    assert declared == {(row.engine, frozenset(row.capabilities.split())) for row in ROWS.values()}


@pytest.mark.parametrize(
    ("row", "directory"),
    [case(name, layout, is_nightly=layout == "nested") for name in ROWS for layout in LAYOUTS],
)
def test_updates_and_restores_agree_on_where_the_data_is(machine, request, row, directory):  # noqa: F811
    server = Server(machine, request, row, directory)
    volume = server.target.path
    knows_tables = server.engine.files is not None and server.engine.files.find_tables is not None
    assert [(one.engine, one.directory) for one in server.lithos.status.stores] == [(row.engine, directory)]
    if knows_tables:
        assert (server.surveyed(), list(table_sizes(volume))) == ({directory: False}, [])

    # A stop keeps the last write, and an update that would not find it is refused.
    server.write(1)
    server.lithos.stop()
    assert (server.surveyed(), any(table_sizes(volume))) == ({directory: True}, knows_tables)
    assert "but its data is in" in server.fail_to_start_elsewhere()
    server.start()
    assert server.read() == 1

    # A backup has the last write too. At another depth, it is refused before the swap.
    server.write(2)
    server.node.restic().run(["init"])
    snapshot = take.back_up(server.node, KEY)
    server.write(3)
    restore.stage(server.node, snapshot, KEY, "transfer")
    staged = Volume(volume).hidden(".incoming") / "data"
    assert check_staged(server.target) == ""
    staged.rename(staged.with_name("_data"))
    staged.mkdir()
    staged.with_name("_data").rename(staged / "_data")
    with pytest.raises(BackupFailed, match=f"has its (own at|files in) '{Path('_data', directory)}'"):
        check_staged(server.target)

    server.swap_in(snapshot)
    expected = "but its data is in" if server.engine.memory else f"whose restored database is in '{directory}'"
    assert expected in server.fail_to_start_elsewhere()
    server.start()
    assert (server.read(), require_used(server.target)) == (2, "")


@with_capability("dump")
def test_its_dump_is_loaded(machine, request, row):  # noqa: F811
    server = Server(machine, request, row)
    server.write(1)
    capture = dumps.by_own_program(server.target, {"18/docker": server.engine}, BackupFailed("method", "it is busy"))
    with tempfile.TemporaryFile() as file:
        capture.stream(file)
        file.seek(0)
        dump = store(server.node, file.read())
    server.write(2)
    server.swap_in(dump)
    server.start()
    assert server.read() == 1


@with_capability("dump")
def test_a_rehearsal_loads_a_dump_if_its_files_are_too_busy(machine, request, row, monkeypatch):  # noqa: F811
    def refuse(*_, **__):
        raise CannotCopy("method", "it is busy")

    server = Server(machine, request, row)
    server.write(1)
    monkeypatch.setattr(volumes, "_find_postgres", lambda _: None)
    monkeypatch.setattr(volumes.paused_copy, "copy_paused", refuse)
    [source], _ = volumes.find_sources(server.node, "shop", ["data"])
    volumes.copy_volume(source, machine.root, copy := machine.root / "copy")
    server.write(2)
    server.lithos.stop()
    remove_tree(server.target.path)
    copy.rename(server.target.path)
    server.start()
    assert server.read() == 1


@with_capability("logins")
def test_its_logins_are_tried_and_set(machine, request, row):  # noqa: F811
    server = Server(machine, request, row)
    trial = LoginTrial(sandbox="shop", instances=[server.lithos.name], variables={})
    [login] = logins.try_logins(server.node.master, trial).present
    assert logins.set_logins(server.target, server.container, server.engine.logins, "") == f"`{login}`"
    assert logins.try_logins(server.node.master, trial).present == []


@with_capability("rows")
def test_its_lost_rows_are_found(machine, request, row, tmp_path):  # noqa: F811
    server = Server(machine, request, row)
    reader = ServerReader(server.target, server.container, server.engine.rows)

    def run(statements):
        quoted = statements.replace('"', "`") if "mysql" in row.client else statements
        server.lithos.run(f"{row.client} {shlex.quote(quoted)}")

    run(tables.BEFORE)
    inventory = Inventory(reader, tmp_path / "inventory")
    run(tables.MIGRATION)
    assert inventory.find_changes(reader) == tables.CHANGES


@pytest.mark.parametrize("row", [case("postgres")])
def test_only_tables_whose_rows_may_have_changed_are_read_again(machine, request, row, tmp_path):  # noqa: F811
    server = Server(machine, request, row)
    reader, read_again = ServerReader(server.target, server.container, server.engine.rows), []

    def run(*statements):
        server.lithos.run(f"{row.client} {shlex.quote(';'.join(statements))}")

    def read_rows(selections, write):
        read_again.extend(one.table.name for one in selections if one.values)
        reader.read_rows(selections, write)

    names = ("grown", "widened", "frozen", "replaced", "retyped", "reloaded", "swapped", "spare", "part", "other_part")
    run(*(f"create table {name} (id int primary key, n int); insert into {name} values (1, 1)" for name in names))
    run("update spare set n = 2", "update other_part set n = 2")
    run("create table parted (like part including all) partition by list (id)")
    run("alter table parted attach partition part for values in (1)")
    run("select lo_from_bytea(1, 'a')", "select lo_from_bytea(2, 'b')")
    inventory = Inventory(reader, tmp_path / "inventory")
    run("insert into grown values (2, 2)", "alter table widened add more int default 1")
    run("delete from replaced", "insert into replaced values (1, 2)", "alter table retyped alter n type int using 2")
    run("truncate reloaded", "copy reloaded from program 'echo 1,2' (format csv, freeze)")
    run("drop table swapped", "alter table spare rename to swapped")
    run("drop table part", "alter table parted attach partition other_part for values in (1)")
    run("select lo_unlink(1)")
    run("vacuum (full, freeze)")
    changes = inventory.find_changes(SimpleNamespace(list_tables=reader.list_tables, read_rows=read_rows))
    changed = [change.table for change in changes if change.rewritten or change.deleted]
    assert sorted(read_again) == changed == ["parted", "pg_largeobject", "reloaded", "replaced", "retyped", "swapped"]


@with_capability("check")
def test_its_data_is_checked(machine, request, row):  # noqa: F811
    server = Server(machine, request, row)
    server.write(1)
    assert databases.takes_connections(server.target, server.container, server.engine, is_listening=False)
    assert databases.check_server(server.target, server.container, server.engine).endswith(" passed")


@with_capability("schema")
def test_its_schema_changes_with_a_migration_only(machine, request, row):  # noqa: F811
    server = Server(machine, request, row)
    files = read_master_config(machine.config)[1].files_of(server.container.id)

    def digest():
        return wait_until(lambda: server_fingerprint(files, "app", row.engine, ()), tolerate=Unobservable).digest

    server.write(1)
    first = digest()
    server.write(2)
    assert digest() == first
    server.lithos.run(row.migrate)
    assert digest() != first


@with_capability("stream")
def test_its_writes_are_streamed(machine, request, row, tmp_path):  # noqa: F811
    server = Server(machine, request, row)
    tmp_path.chmod(0o777)  # the container has its own user ids
    with contextlib.ExitStack() as opened:
        inbox = opened.enter_context(closing_fd(os.open(tmp_path, os.O_RDONLY)))
        output = opened.enter_context(open(os.devnull, "wb")).fileno()
        words = shell_command(server.engine.stream)
        opened.enter_context(inside.start(server.target, server.container, words, [inbox, output, output]))
        wait_until(lambda: any(tmp_path.iterdir()), "the first file of the log")
        server.write(0x5EED_CAFE)
        value = (0x5EED_CAFE).to_bytes(4, "little")
        wait_until(lambda: any(value in file.read_bytes() for file in tmp_path.iterdir()), "the write")
