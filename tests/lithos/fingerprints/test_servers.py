"""A master responds to the service map's requests with the fingerprints of real servers, and with who wrote a file."""

import itertools
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import msgspec
import pytest

from manor.host.databases.schema import MIGRATION_TABLES
from manor.host.kernel.files import write_whole
from manor.host.shell import shell_command, shell_script
from manor.host.shell.statuses import BUSY
from manor.model.data_observation import DataRequest
from manor.model.network.service_map import ServiceMap
from tests.lithos.stand_ins.images import CACHE, make_image, unpacked_packages
from tests.waiting import wait_until

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(900)]

SERVERS = os.environ.get("MANOR_TEST_SERVERS")
MYSQL_OPTIONS = "--user=root --datadir=/data/db --mysqlx=0"
STARTS = {
    "postgres": "exec /entrypoints/postgres",
    "mariadb": "exec /entrypoints/mariadb",
    "mysql": f"rm /usr/bin/mariadb; mysqld {MYSQL_OPTIONS} --initialize-insecure; exec mysqld {MYSQL_OPTIONS}",
}
SCHEMA = """
create table orders (id int);
create table django_migrations (name text);
create table alembic_version (version_num text);
create table knex_migrations_lock (is_locked int);
insert into alembic_version values ('a');
"""
MIGRATIONS = {
    "create table if not exists orders (id int); insert into knex_migrations_lock values (0)": False,
    "insert into orders values (1)": False,
    "alter table orders add total int": True,
    "alter table orders alter total set default 0": True,
    "create index by_total on orders (total)": True,
    "insert into django_migrations values ('0002_fill_totals')": True,
    "update alembic_version set version_num = 'b'": True,
}
ENGINES = ["postgres", "mariadb", pytest.param("mysql", marks=pytest.mark.backups)]


def observe(machine, **fields):
    request = DataRequest(volumes={"data": "n1"}, **fields)
    services = ServiceMap(version=1, node="n1", data_requests={"shop": request})
    write_whole(machine.root / "services.json", msgspec.json.encode(services))

    def response():
        found = machine.status().data_observations.get("shop")
        return found is not None and found.id == request.id and found

    return wait_until(response, machine.describe, tolerate=OSError)


class Server:
    def __init__(self, machine, engine):
        self.machine = machine
        self.is_postgres = engine == "postgres"
        self._ids = map(str, itertools.count())

    def command(self, statements, database="shop"):
        client = ["psql", "-Atq", database, "-c"] if self.is_postgres else ["mysql", database, "--comments", "-Ne"]
        return ["--master", self.machine.config, "--in", "shop/db-a.0", *client, statements]

    def run(self, statements, database="shop"):
        def succeeds():
            done = self.machine.run("lithos_cmd", *self.command(statements, database), stdin=subprocess.DEVNULL)
            return done.returncode == 0

        wait_until(succeeds, self.machine.describe)

    def observe(self):
        return observe(self.machine, id=next(self._ids))

    def fingerprint(self):
        return wait_until(lambda: self.observe().schemas.get("db"), self.observe)


@pytest.fixture(params=ENGINES)
def server(request, machine):
    engine = request.param
    [postgres] = unpacked_packages().glob("usr/lib/postgresql/*/bin")
    path = f"/opt/mysql/bin:/{postgres.relative_to(unpacked_packages())}:/usr/sbin:/usr/bin:/sbin:/bin"
    config = {
        "executable": "/bin/sh",
        "arguments": ["-ec", STARTS[engine]],
        "environ": {"PATH": path, "POSTGRES_USER": "root"},
        "writable-root": True,
        "fileno-limit": 65536,
        "kill-timeout": 1,
    }
    text = "".join(f"{key}: {json.dumps(value)}\n" for key, value in config.items())
    with tempfile.TemporaryDirectory(dir=CACHE) as directory:
        image = Path(directory, "v1")
        make_image(image, {"config/db.yaml": text + "volumes: { /data: !Volume { name: data } }"})
        if engine == "mysql":
            (image / "opt").mkdir()
            subprocess.run(["cp", "-al", f"{SERVERS}/mysql", image / "opt/mysql"], check=True)
        machine.write_master(**{"services-file": str(machine.root / "services.json")})
        machine.default_sandbox(network="bridged")
        (machine.images / "shop").symlink_to(directory)
        machine.processes({"db-a": {"image": "v1", "config": "/config/db.yaml"}})
        machine.start()
        server = Server(machine, engine)
        server.run("create database shop", "postgres" if server.is_postgres else "mysql")
        server.run(SCHEMA)
        yield server
        machine.stop()


def test_an_upload_counts_if_a_job_rewrites_it_but_not_if_the_old_instance_does(machine):
    def config(script):
        options = "kind: CommandOrDaemon\nvolumes: {/data: !Volume {name: data}}"
        return f"executable: /bin/sh\narguments: [-c, '{script}']\n{options}"

    serve = "cd /data; echo first > upload; until test -e go; do sleep 0.1; done; echo second > upload; sleep 600"
    machine.image("shop/v1", {"web": config(serve), "migrate": config("echo converted > /data/upload")})
    machine.write_master(**{"services-file": str(machine.root / "services.json")})
    machine.default_sandbox()
    job = {"kind": "Command", "image": "v1", "config": "/config/migrate.yaml"}
    machine.processes({"web-a": {"image": "v1", "config": "/config/web.yaml"}, "migrate": job})
    machine.start()
    upload = machine.root / "volumes/shop/data/upload"
    update = {"baseline": "1", "job_volumes": ("data",)}
    wait_until(lambda: upload.exists() and upload.read_text() == "first\n", machine.describe, tolerate=OSError)
    observe(machine, id="1", **update)

    upload.with_name("go").touch()
    wait_until(lambda: upload.read_text() == "second\n", machine.describe, tolerate=OSError)
    assert observe(machine, id="2", **update).rewritten == ""

    done = machine.run("lithos_cmd", "--master", machine.config, "shop", "migrate", stdin=subprocess.DEVNULL)
    assert upload.read_text() == "converted\n", done.stderr
    assert observe(machine, id="3", **update).rewritten.startswith("'upload' in the volume `data`")


def test_each_database_with_tables_needs_a_ledger_with_an_entry(server):
    server.run("create database reports")
    steps = {
        "select 1": True,
        "create table state (level int); insert into state values (1)": False,
        "create table schema_migrations (version int)": False,
        "insert into schema_migrations values (1)": True,
    }
    for statements, is_covered in steps.items():
        server.run(statements, "reports")
        observation = wait_until(
            lambda: (found := server.observe()).schemas and found, server.observe, tolerate=OSError
        )
        assert observation.has_ledger
        database = observation.missing_ledger.partition(" has no ")[0]
        assert database == ("" if is_covered else "the database 'reports' in db"), statements


def test_only_a_migration_changes_the_fingerprint_and_a_running_one_is_work(server):
    before = server.fingerprint()
    assert not server.observe().unobserved
    for statements, is_migration in MIGRATIONS.items():
        server.run(statements)
        after = server.fingerprint()
        assert (after != before) == is_migration, statements
        before = after

    slow = "pg_sleep(600) is null" if server.is_postgres else "sleep(600)"
    words = server.command(f"/* a comment */ create table totals as select {slow} as total")
    with subprocess.Popen([Path(sys.executable).with_name("lithos_cmd"), *words], stdin=subprocess.DEVNULL) as client:
        try:
            wait_until(lambda: server.observe().work == "a migration is running in db", server.observe)
        finally:
            client.kill()
    assert not server.observe().schemas


@pytest.mark.parametrize(
    "statements",
    ["select {sleep}(600)", "begin; insert into orders values (1); select 1"],
    ids=["a long query", "an open transaction"],
)
def test_what_a_starting_instance_does_between_its_writes_is_work(server, statements):
    script = shell_script("postgres_schema" if server.is_postgres else "mysql_schema")
    inside = ["--master", server.machine.config, "--in", "shop/db-a.0"]

    def status(starting):
        command = shell_command(script, MIGRATION_TABLES, starting)
        return server.machine.run("lithos_cmd", *inside, *command, stdin=subprocess.DEVNULL).returncode

    client = ["psql", "-h", "127.0.0.1", "shop"] if server.is_postgres else ["mysql", "--unbuffered", "shop"]
    own_addresses = "127.0.0.1,localhost"
    assert status(own_addresses) == 0
    command = [Path(sys.executable).with_name("lithos_cmd"), *inside, *client]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, text=True) as session:
        try:
            session.stdin.write(statements.format(sleep="pg_sleep" if server.is_postgres else "sleep") + ";\n")
            session.stdin.flush()
            wait_until(lambda: status(own_addresses) == BUSY, "the work to be seen")
            assert status("192.0.2.1") == 0
        finally:
            session.kill()
