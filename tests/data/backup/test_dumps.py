"""Dumps are taken in real containers, and fed to a copy of their service on a scratch volume."""

import gzip
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from manor.data.backup import databases, deferred, dumps, isolated, on_node, paused_copy, restore, stored, take
from manor.data.backup.inside import containers_using
from manor.data.backup.loader import first_error
from manor.data.backup.model import BackupFailed, DumpDeferred, ServiceNotDeployed
from manor.data.backup.protocol import BackUp
from manor.host.databases import mysql, postgres
from manor.host.databases.dump_check import DumpCheck
from manor.host.volumes.disk.volume import Volume
from manor.verwalter.backup_files import read_backup_status
from manor.verwalter.health.backup_errors import describe_backup_errors
from tests.data.backup.places import ROOT
from tests.data.backup.test_methods import SERVERS, config, drill_result, node, start_service  # noqa: F401
from tests.data.backup.test_node import KEY
from tests.lithos.conftest import guest, machine  # noqa: F401
from tests.lithos.stand_ins.images import CACHE, make_image, unpacked_packages
from tests.waiting import wait_until

STAGE = """
import sys
from pathlib import Path
from manor.data.backup import restore, stored
from tests.data.backup.places import node_at
node = node_at(Path(sys.argv[1]))
restore.stage(node, stored.list_stored(node)[-1], "shop/data", "transfer")
"""


def declare(node, command=None, restore=()):  # noqa: F811
    """Write the schedule of a deployed daemon `app`."""
    role = {"sandbox": "shop", "backup_restores": {"data": {"daemons": ["app"], "command": restore}}}
    if command:
        role["backup_commands"] = {"data": {"node": "a", "instance": "app.0", "command": command}}
    setup = {"image": "v1", "config": "/config/app.yaml", "volumes": ["data"]}
    state = {"shop": {"slots": {"a": {"version": "v1", "daemons": {"app": setup}}}}}
    node.schedule_file.write_bytes(msgspec.json.encode({"data": {"roles": {"shop": role}, "state": state}}))


def store(node, dump):  # noqa: F811
    (node.stored / KEY).mkdir(parents=True, exist_ok=True)
    (node.stored / KEY / "20261224T180000Z.dump").write_bytes(dump)
    return stored.list_stored(node)[0]


def test_a_dump_waits_for_a_server_that_has_opened_no_port_after_a_slow_start(tmp_path, monkeypatch):
    pings = [1, 1, 0]
    monkeypatch.setattr(isolated, "STAYS_UP_S", 0)
    monkeypatch.setattr(dumps, "find_servers", lambda _: {".": mysql.MYSQL})
    monkeypatch.setattr(databases, "listening_sockets", lambda _: [])
    monkeypatch.setattr(databases, "processes", lambda *_: [7])
    monkeypatch.setattr(databases, "is_starting", lambda _: False)
    monkeypatch.setattr(databases.inside, "run", lambda *_, **__: SimpleNamespace(status=pings.pop(0)))
    assert dumps._wait_until_serving(None, SimpleNamespace(main_pid=7), tmp_path) == {".": mysql.MYSQL}
    assert pings == []


@pytest.mark.system
@pytest.mark.slow
def test_a_declared_command_is_the_backup_and_restore_reads_it(machine, node, monkeypatch):  # noqa: F811
    with pytest.raises(ServiceNotDeployed, match="run `manor deploy`, then repeat"):
        restore.stage(node, store(node, b"row"), KEY, "transfer")
    deaf_server = config("exec busybox httpd -f -p 80", "true") + "pid-1: true\n"  # it discards its stop signal
    machine.image("shop/v1", {"app": deaf_server})
    start_service(machine)
    volume, pid = node.target(KEY).path, machine.pid("shop/app.0")
    (volume / "rows").write_text("first\n")

    for script, message in (("echo half; echo gone >&2; exit 3", "status 3: gone"), (": | busybox gzip", "empty")):
        declare(node, ["/bin/sh", "-c", script])
        with pytest.raises(BackupFailed, match=message):
            take.back_up(node, KEY)
    declare(node, ["/bin/sh", "-c", "exec busybox sleep 999"])
    with monkeypatch.context() as patch, pytest.raises(BackupFailed, match="wrote nothing for 1 s"):
        patch.setattr(dumps, "SILENCE_MAX_S", 1)
        take.back_up(node, KEY)
    declare(node, ["/bin/sh", "-c", "busybox cat rows; echo $SECRET"])
    take.back_up(node, KEY)
    spare, snapshot = node.restic().snapshots(KEY)
    assert (spare.method, spare.spare) == ("live", True)
    assert (snapshot.method, snapshot.service) == ("command", "app")

    for words, message in (((), "knows no client"), (["/bin/sh", "-c", "exit 4"], "`restore` failed with status 4")):
        declare(node, restore=words)
        with pytest.raises(BackupFailed, match=message):
            restore.stage(node, store(node, b"row"), KEY, "transfer")

    declare(node, restore=["/bin/sh", "-c", "echo > feeding; exec busybox sleep 999"])
    with subprocess.Popen([sys.executable, "-c", STAGE, machine.root], cwd=ROOT) as process:
        wait_until(lambda: any(volume.parent.glob(".incoming/data/snapshot/volumes/data/feeding")), "the feeding")
        process.kill()
    wait_until(lambda: machine.groups_of_commands() == [], "the end of the copy")
    assert (machine.pid("shop/app.0"), os.listdir(volume)) == (pid, ["rows"])

    machine.stop()
    machine.processes({})  # as on a node that takes over from a dead one
    by_name = "busybox wget -qO /dev/null http://10.213.0.7/rows"  # a service's virtual IP leads to the copy
    script = f"busybox cat > rows; busybox ip -o link | busybox grep UP > links; {by_name}"
    declare(node, restore=["/bin/sh", "-ec", script])
    restore.stage(node, snapshot, KEY, "transfer")
    Volume(volume).activate("transfer")
    assert (volume / "rows").read_text() == "first\ns3cret\n"
    assert [line.split()[1] for line in (volume / "links").read_text().splitlines()] == ["lo:"]

    # Restore, then deploy: the volume appears only with the dump in it.
    Volume(volume).remove()
    node.schedule_file.unlink()
    with pytest.raises(DumpDeferred):
        restore.stage(node, snapshot, KEY, "transfer", may_defer=True)
    deferred.load_if_deployed(node, KEY)
    declare(node, restore=["/bin/sh", "-c", "echo half > rows; exit 4"])
    with pytest.raises(BackupFailed, match="status 4"):
        deferred.load_if_deployed(node, KEY)
    deferred.load_if_deployed(node, KEY)  # not repeated at once
    assert not volume.exists()
    assert "cannot be loaded" in describe_backup_errors(read_backup_status(node.status_file), 0)
    declare(node, restore=["/bin/sh", "-c", "busybox cat >> rows"])
    layer_file = isolated.services_writing(node.target(KEY))[0].image / ".manor-layer"
    layer_file.write_text("manor-layer 1\nbelow layer.0123456789abcdef\n")
    deferred.load_if_deployed(node, KEY)  # a layer that is still on its way is no failure
    layer_file.unlink()
    deferred.load_if_deployed(node, KEY)
    assert (volume / "rows").read_text() == "first\ns3cret\n"
    assert (node.status(KEY).restored, node.status(KEY).load_failure) == (True, None)


def test_only_the_expected_errors_of_psql_pass():
    role = 'ERROR:  role "shop" already exists\nSTATEMENT:  CREATE ROLE shop;\n'
    assert first_error(role.splitlines()) is None
    table = 'psql:<stdin>:9: ERROR:  type "x" does not exist\npsql:<stdin>:9: STATEMENT:  CREATE TABLE t (\n  n x);\n'
    assert 'at `CREATE TABLE t (`: type "x" does not exist' in first_error((role + table).splitlines())


# As in the official images, a temporary server without a port runs an init script, and passes the health check.
POSTGRES = """
chown app /data /wal; chmod 700 /data
if [ ! -s PG_VERSION ]; then
    gosu app initdb --no-sync --auth=trust --username=shop {options} /data
    gosu app pg_ctl -D /data -o "-c listen_addresses= -c fsync=off" start
    psql -U shop postgres -c 'create database shop'
    psql -U shop -c 'create table t (n int primary key); insert into t values (0)'
    sleep 0.5; gosu app pg_ctl -D /data stop
fi
exec gosu app postgres -D /data -c 'listen_addresses=*' -c fsync=off
"""
MARIADB = """
options='--no-defaults --datadir=/data --socket=/run/mysqld/mysqld.sock --innodb-log-file-size=4M {options}'
chown app /data /wal
if [ ! -d mysql ]; then
    gosu app mariadb-install-db $options --auth-root-authentication-method=normal --skip-name-resolve
    gosu app mariadbd $options --skip-networking &
    until mariadb-admin ping; do sleep 0.2; done
    mariadb -e 'create database shop; create table shop.t (n int primary key); insert into shop.t values (0)'
    mkdir -p /var/lib/mysql; echo "password=of$$-$(date +%N)" > health
    ln -sf /data/health /var/lib/mysql/.my-healthcheck.cnf
    mariadb -e "create user healthcheck@localhost identified by '$(sed s/password=// health)'"
    mariadb -e "alter user root@localhost identified by '$SECRET'"
    kill $!; wait $!
fi
exec gosu app mariadbd $options
"""
PSQL, MYSQL = "psql -h 127.0.0.1 -U shop -Atc", "mariadb -ps3cret shop -Ne"
MONGO = "mongo --quiet -u root -p s3cret --authenticationDatabase admin shop --eval"
VARIABLES = "POSTGRES_USER: shop, MARIADB_DATABASE: shop, MARIADB_ROOT_PASSWORD: s3cret"


class Database:
    def __init__(self, machine, node, request, start, client, variables=VARIABLES, servers=None):  # noqa: F811
        """`servers` names an environment in MANOR_TEST_SERVERS, whose programs replace Debian's."""
        self.machine, self.node, self.client = machine, node, client
        unpacked_packages()
        images = tempfile.TemporaryDirectory(dir=CACHE)
        request.addfinalizer(images.cleanup)
        ready = {MYSQL: "mariadb-admin ping", MONGO: f"{client} 1"}.get(client, f"{client} 'select 1'")
        ready = "pg_isready" if "psql" in client else ready
        text = config(start, ready).replace("SECRET:", f"{variables}, SECRET:")
        text = text.replace("volumes: {", "volumes: { /wal: !Volume { name: wal },")
        programs = next(unpacked_packages().glob("usr/lib/postgresql/*/bin")).relative_to(unpacked_packages())
        prefix = servers and Path(SERVERS, servers).resolve()
        text = text.replace("/opt/mysql/bin", f"{prefix}/bin" if prefix else f"/{programs}")
        make_image(Path(images.name, "v1"), {"config/app.yaml": text})
        if prefix:
            subprocess.run(
                ["cp", "-al", "--parents", prefix.relative_to("/"), f"{images.name}/v1"], cwd="/", check=True
            )
        (machine.images / "shop").symlink_to(images.name)
        declare(node)
        self.start()

    def run(self, script):
        words = ("--master", self.machine.config, "--in", "shop/app.0", "sh", "-c", script)
        return self.machine.run("lithos_cmd", *words, stdin=subprocess.DEVNULL)

    def query(self, statement):
        done = self.run(f"{self.client} '{statement}'")
        assert done.returncode == 0, done.stderr
        return done.stdout.split()

    def dump(self, command):
        done = self.run(f"{command} > /wal/dump")
        assert done.returncode == 0, done.stderr
        return self.node.target("shop/wal").path.joinpath("dump").read_bytes()

    def start(self):
        start_service(self.machine)
        statement = "1" if self.client == MONGO else "select 1"
        is_up = f"{self.client} '{statement}' && grep -q '00000000:.... 00000000:0000 0A' /proc/net/tcp*"
        wait_until(lambda: self.run(is_up).returncode == 0, "the server")

    def restore(self, snapshot):
        restore.stage(self.node, snapshot, KEY, "transfer")
        self.machine.stop()
        Volume(self.node.target(KEY).path).activate("transfer")
        self.start()


@pytest.mark.system
@pytest.mark.slow
def test_a_recovering_postgres_does_not_count_as_serving_without_pg_isready(machine, node, request):  # noqa: F811
    database = Database(machine, node, request, POSTGRES.format(options=""), PSQL)
    target = node.target(KEY)
    without_ping = msgspec.structs.replace(postgres.POSTGRES, ping="")
    [container] = containers_using(target)
    assert databases.takes_connections(target, container, without_ping)

    database.query("alter system set restore_command = $$sleep 999$$")
    machine.stop()
    (target.path / "recovery.signal").touch()
    machine.start()
    wait_until(lambda: any(map(databases.listening_sockets, containers_using(target))), "the server's port")
    [container] = containers_using(target)
    assert not databases.takes_connections(target, container, without_ping)


@pytest.mark.system
@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.backups
@pytest.mark.parametrize(("start", "client"), [(POSTGRES, PSQL), (MARIADB, MYSQL)], ids=["postgres", "mariadb"])
def test_a_busy_database_is_dumped_and_never_frozen(machine, node, request, monkeypatch, start, client):  # noqa: F811
    database = Database(machine, node, request, start.format(options=""), client)
    database.query("insert into t values (1)")
    monkeypatch.setattr(paused_copy, "MAPPED_FILES", {"pg_control", "ibdata1"})  # they count as changed in every pass
    monkeypatch.setattr(paused_copy, "EXPECTED_PAUSE_MAX_S", 0)
    monkeypatch.setattr(paused_copy, "SHORT_COPY_BYTES", 0)
    monkeypatch.setattr(paused_copy, "PASSES", 2)
    monkeypatch.setattr(paused_copy, "_paused", lambda *_: pytest.fail("it was frozen"))
    snapshot = take.back_up(node, KEY)
    assert snapshot.method == "dump"
    database.query("delete from t")
    database.restore(snapshot)
    assert database.query("select n from t order by n") == ["0", "1"]
    if client == MYSQL:
        assert database.run("mariadb -uhealthcheck -p$(sed s/password=// health) -e 'select 1'").returncode == 0


@pytest.mark.system
@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.backups
def test_each_form_of_a_postgres_dump_is_loaded_or_refused(machine, node, request):  # noqa: F811
    database = Database(machine, node, request, POSTGRES.format(options=""), PSQL)
    database.query("insert into t values (1)")
    for form in ("pg_dump | gzip", "pg_dump -Fc", "pg_dump --clean", "pg_dump -C", "pg_dumpall --clean"):
        content = database.dump(f"PGUSER=shop {form.removesuffix(' | gzip')}")
        database.query("delete from t")
        database.restore(store(node, gzip.compress(content) if "gzip" in form else content))
        assert database.query("select n from t order by n") == ["0", "1"], form
    with pytest.raises(BackupFailed, match="PostgreSQL failed at `create table t"):
        restore.stage(node, store(node, b"create table t (n unknown_type);\n"), KEY, "transfer")
    with pytest.raises(BackupFailed, match="the dump has no tables"):
        restore.stage(node, store(node, database.dump("pg_dump -U shop postgres")), KEY, "transfer")
    declare(node, ["pg_dumpall", "-U", "shop"])
    assert take.back_up(node, KEY).method == "command"
    assert drill_result(node).text.endswith("app became healthy on it")


@pytest.mark.system
@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.backups
@pytest.mark.parametrize(
    ("start", "client", "statement"),
    [
        pytest.param(POSTGRES.format(options=""), PSQL, "create tablespace s location $$/wal$$", id="tablespace"),
        pytest.param(MARIADB.format(options="--innodb-log-group-home-dir=/wal"), MYSQL, None, id="mariadb-log"),
        pytest.param(MARIADB.format(options=""), MYSQL, 'create table u (n int) data directory "/wal"', id="table"),
    ],
)
def test_a_database_on_two_volumes_gets_no_paused_copy(machine, node, request, start, client, statement):  # noqa: F811
    database = Database(machine, node, request, start, client)
    if statement:
        assert take.back_up(node, KEY).method == "paused"
        database.query(statement)
    snapshot = take.back_up(node, KEY)
    assert (snapshot.method, take.back_up(node, "shop/wal").method) == ("dump", "live")
    with pytest.raises(BackupFailed, match=r"outside this volume|TABLESPACE"):
        restore.stage(node, snapshot, KEY, "transfer")
    assert "can only be loaded by hand" in on_node.perform(node, BackUp(volume=KEY)).doubt
    assert node.status(KEY).unloadable
    machine.stop()
    assert take.back_up(node, KEY).method == "live"
    assert not node.status(KEY).unloadable


@pytest.mark.system
@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.backups
@pytest.mark.parametrize("log", ["/wal", "/wal/log"])
def test_postgres_with_its_log_in_another_volume_is_restored_into_one(machine, node, request, log):  # noqa: F811
    database = Database(machine, node, request, POSTGRES.format(options=f"--waldir={log}"), PSQL)
    database.query("insert into t values (1)")
    response = on_node.perform(node, BackUp(volume=KEY))
    (snapshot,) = response.snapshots
    assert (snapshot.method, take.back_up(node, "shop/wal").method, response.doubt) == ("dump", "live", "")
    assert not drill_result(node).failed
    machine.stop()
    assert take.back_up(node, KEY).method == "live"
    database.start()

    database.query("delete from t")
    database.restore(snapshot)
    assert database.query("select n from t order by n") == ["0", "1"]
    assert take.back_up(node, KEY).method == "paused"


@pytest.mark.system
@pytest.mark.slow
@pytest.mark.timeout(900)
def test_the_files_are_the_backup_if_the_command_dumps_an_empty_database(machine, node, request):  # noqa: F811
    database = Database(machine, node, request, POSTGRES.format(options=""), PSQL)
    for form in ("-Fp", "-Fc", "-Z1", "--data-only"):
        for name, lacks_tables in (("postgres", True), ("shop", False)):
            check = DumpCheck()
            check.write(database.dump(f"pg_dump -U shop {form} {name}"))
            check.finish()
            assert check.lacks_tables == lacks_tables, (form, name)

    declare(node, ["pg_dump", "-U", "shop", "postgres"])
    snapshot = take.back_up(node, KEY)
    assert (snapshot.method, snapshot.spare) == ("paused", False)
    assert node.restic().snapshots(KEY)[-1].id.startswith(snapshot.id)
    database.query("delete from t")
    database.restore(snapshot)
    assert database.query("select n from t") == ["0"]


@pytest.mark.system
def test_the_volume_of_a_later_replica_has_its_service(machine, node):  # noqa: F811
    volumes = "volumes: {/data: !Volume {name: first, replica-names: [data]}}"
    machine.image("shop/v1", {"app": f"executable: /bin/sh\n{volumes}"})
    declare(node)
    (replica,) = isolated.services_writing(node.target(KEY))
    assert [Path(planned.host.path).name for planned in replica.volumes] == ["data"]
