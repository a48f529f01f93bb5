"""A changed database that starts empty beside its data is stopped, and that data stays. With real servers."""

import json
import subprocess
import sys
import tempfile
from pathlib import Path

import msgspec
import pytest

from manor.host.kernel import process
from manor.host.kernel.files import remove_tree, write_whole
from manor.host.lithos_files.applied_schedule import APPLIED_SCHEDULE_FILE, AppliedSchedule
from manor.model.network.service_map import ServiceMap
from manor.model.volumes.stores import Succession
from tests.lithos.stand_ins.images import CACHE, make_image, unpacked_packages
from tests.waiting import wait_until

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(900)]

VOLUME = "{ /data: !Volume { name: data } }"
PSQL = "/usr/lib/postgresql/*/bin/psql -Atq postgres -c"
POSTGRES = """
    PATH=$PATH:$(echo /usr/lib/postgresql/*/bin); {before}
    mkdir -p {path}; chown app {path}; chmod 700 {path}
    if [ ! -s {path}/PG_VERSION ]; then
        gosu app initdb --no-sync --auth=trust --username=root {path}
        echo 'create table orders (id int)' | gosu app postgres --single -D {path} postgres
    fi
    exec gosu app postgres -D {path} -c listen_addresses='*' -c fsync=off
"""
MARIADB = """
    mkdir -p {path}; chown app {path}; options="--no-defaults --datadir={path} --innodb-log-file-size=4M"
    [ -d {path}/mysql ] || gosu app mariadb-install-db $options --auth-root-authentication-method=normal \\
        --skip-name-resolve --skip-test-db
    exec gosu app mariadbd $options
"""


def config(script, volumes=VOLUME, stop_signal="TERM"):
    """It has no readiness check, so only the trial keeps it from being ready."""
    return f"""
        executable: /bin/sh
        arguments: [-c, {json.dumps(script)}]
        environ: {{ PATH: /usr/sbin:/usr/bin:/sbin:/bin, REDISCLI_AUTH: unknown }}
        writable-root: true
        stop-signal: {stop_signal}
        kill-timeout: 30
        volumes: {volumes}
    """


def redis(settings, before="", **options):
    """The settings are in an included file, and the password in no place that lithos knows."""
    lines = ["requirepass unknown", "dir /data", *settings.split(";")]
    files = f"printf '%s\\n' {' '.join(map(repr, lines))} > /tmp/more; echo include /tmp/more > /tmp/main"
    return config(f"mkdir -p /data/other; {before}\n{files}; exec redis-server /tmp/main", **options)


def postgres(path, before="", **options):
    return config(POSTGRES.format(path=path, before=before), stop_signal="INT", **options)


CONFIGS = {
    "snapshot": redis("save 3600 1"),
    "snapshot-tuned": redis("save 3600 1;maxclients 500"),
    "log": redis("appendonly yes;save 3600 1"),
    "log-tuned": redis("appendonly yes;save 3600 1;maxclients 500"),
    "log-only": redis('appendonly yes;save ""'),
    "log-renamed": redis("appendonly yes;appendfilename new.aof"),
    "overwriting": redis("appendonly yes", before="echo > /data/new; mv /data/new /data/dump.rdb"),
    "renamed": redis("dbfilename new.db"),
    "other-directory": redis("dir /data/other"),
    "other-volume": redis("save 3600 1", volumes="{ /data: !Volume { name: new } }"),
    "read-only": redis("save 3600 1", volumes="{ /data: !Volume { name: data, read-only: true } }"),
    "tmpfs": redis("save 3600 1", volumes="{ /data: !Tmpfs { size: 10Mi } }"),
    "slow": redis("appendonly yes", before="until [ -e /data/go ]; do sleep 0.1; done"),
    "maintenance": config("exec sleep 900"),
    "cache": redis('save ""'),
    "pg": postgres("/data/15"),
    "pg-tuned": postgres("/data/15", before="true"),
    "pg-moved": postgres("/data/18/docker"),
    "pg-outside": postgres("/elsewhere"),
    "pg-copying": postgres("/data/copy", before="cp -r /data/15 /data/copy; chown -R app /data/copy"),
    "pg-host": postgres("/data/15", volumes="{ /data: !Persistent { path: /host/old, mkdir: true } }"),
    "pg-host-moved": postgres("/data/15", volumes="{ /data: !Persistent { path: /host/new, mkdir: true } }"),
    "mariadb": config(MARIADB.format(path="/data/old")),
    "mariadb-tuned": config(MARIADB.format(path="/data/old/")),
    "mariadb-moved": config(MARIADB.format(path="/data/new")),
}


@pytest.fixture(scope="module")
def images():
    unpacked_packages()
    with tempfile.TemporaryDirectory(dir=CACHE) as directory:
        make_image(Path(directory, "v1"), {f"config/{name}.yaml": text for name, text in CONFIGS.items()})
        yield directory


class Node:
    """Replaces one instance as the scheduler does: it stops the old entry, then starts one with the other suffix."""

    def __init__(self, machine):
        self.machine = machine
        self.data = machine.root / "volumes/shop/data"
        self.name = "shop/db-b.0"

    def tell(self, service="db", **succession):
        services = ServiceMap(version=1, node="n1", successions={f"shop/{service}": Succession(**succession)})
        write_whole(self.machine.root / "services.json", msgspec.json.encode(services))

    def stop(self):
        self.switch({})
        wait_until(lambda: not self.machine.instances(), self.machine.describe)

    def switch(self, entries):
        done = self.machine.switch(entries)
        assert done.returncode == 0, done.stderr

    def launch(self, config, service="db"):
        self.stop()
        entry = f"{service}-{'a' if self.name.endswith('-b.0') else 'b'}"
        self.name = f"shop/{entry}.0"
        self.switch({entry: {"image": "v1", "config": f"/config/{config}.yaml"}})

    @property
    def status(self):
        return self.machine.instances().get(self.name)

    def deploy(self, config, service="db"):
        """Start it, and wait until its server's store is known."""
        self.launch(config, service)
        wait_until(lambda: self.status and (self.status.stores or self.status.starts_empty), self.machine.describe)
        assert not self.status.starts_empty, self.status.error
        wait_until(lambda: self.status.state == "ready", self.machine.describe)

    def refuse(self, config, service="db"):
        self.launch(config, service)
        return self.wait_for_refusal()

    def wait_for_refusal(self):
        def is_refused():
            status = self.status
            assert status is None or status.state != "ready"
            return status and status.starts_empty and status.failed_starts

        wait_until(is_refused, self.machine.describe)
        return self.status.error

    def run(self, script):
        words = ("--master", self.machine.config, "--in", self.name, "sh", "-c", script)

        def succeeds():
            done = self.machine.run("lithos_cmd", *words, stdin=subprocess.DEVNULL)
            return done.returncode == 0 and done

        return wait_until(succeeds, self.machine.describe).stdout.strip()

    def redis(self, *commands):
        return self.run(" && ".join(f"redis-cli -e {command}" for command in commands))


def start_node(machine, images):
    machine.write_master(**{"services-file": str(machine.root / "services.json")})
    machine.default_sandbox(network="bridged")
    sandbox = json.loads((machine.root / "default-sandbox.yaml").read_text().replace("@{role}", "shop"))
    sandbox["writable-paths"] = {"/host": str(machine.host_dir)}
    (machine.root / "sandboxes/shop.yaml").write_text(json.dumps(sandbox))
    (machine.images / "shop").symlink_to(images)
    applied = AppliedSchedule(boot_id=process.boot_id(), nodes=1)
    (machine.root / APPLIED_SCHEDULE_FILE).write_bytes(msgspec.json.encode(applied))
    machine.root.chmod(0o700)
    machine.processes({})
    machine.start()
    wait_until(machine.status)
    return Node(machine)


@pytest.fixture
def node(machine, images):
    return start_node(machine, images)


def test_redis_keeps_its_snapshot_through_every_change_that_would_ignore_it(node):
    node.deploy("snapshot")
    node.redis("set order 1")
    assert node.refuse("log") == (
        "Redis or Valkey found no current append-only file in /data, but its data is in `dump.rdb` in the volume"
        " `data`; keep the old settings or move the data; `--allow-empty db` starts without it"
    )
    for config in ("log", "overwriting", "renamed", "other-directory", "other-volume", "tmpfs"):
        assert "`dump.rdb` in the volume `data`" in node.refuse(config), config
    assert "cannot save to /data, which is read-only" in node.refuse("read-only")
    node.deploy("snapshot-tuned")
    assert node.redis("get order") == "1"
    assert not list(node.data.glob(".*"))


def test_redis_may_change_its_files_once_they_have_the_data(node):
    node.deploy("snapshot")
    node.redis("set order 1", "config set appendonly yes")
    node.run("redis-cli info persistence | grep -q aof_rewrite_in_progress:0")
    node.deploy("log")
    node.deploy("log-tuned")
    node.redis("set order 2")
    node.deploy("snapshot")
    node.redis("set order 3")
    assert "no current append-only file" in node.refuse("log")
    (node.data / "new.db").write_bytes((node.data / "dump.rdb").read_bytes())
    node.deploy("renamed")
    assert node.redis("get order") == "3"


def test_an_outdated_snapshot_is_not_the_data(node):
    node.deploy("log-only")
    node.redis("set order 1", "save")
    node.redis("set order 2")
    assert "no current snapshot in /data, but its data is in `appendonlydir`" in node.refuse("snapshot")
    node.refuse("log-renamed")
    node.deploy("log")
    assert node.redis("get order") == "2"


def test_a_restart_does_not_return_to_the_snapshot_that_config_set_has_outdated(node):
    node.deploy("snapshot")
    node.redis("set order 1", "save", "config set appendonly yes", "config set save ''")
    wait_until(lambda: node.status.stores[0].log, node.machine.describe)
    node.redis("set order 2")
    assert "its data is in `appendonlydir` in the volume `data`; deploy the settings that" in node.refuse("snapshot")
    node.deploy("log")
    assert node.redis("get order") == "2"


def test_nothing_is_expected_of_a_cache_or_an_empty_or_deleted_store(node):
    node.deploy("cache")
    node.redis("set page 1")
    node.deploy("snapshot")
    node.deploy("log")
    node.deploy("renamed")
    node.redis("set order 1")
    node.stop()
    remove_tree(node.data)
    node.deploy("other-volume")


def test_the_user_may_want_an_empty_database_once(node):
    node.deploy("snapshot")
    node.redis("set order 1")
    node.refuse("log")
    node.tell(may_start_empty=True)
    wait_until(lambda: node.status.state == "ready" and node.status.stores, node.machine.describe)
    assert node.redis("dbsize", "set order 2").split() == ["0", "OK"]
    node.tell()
    node.deploy("log-tuned")
    node.refuse("other-volume")


def test_a_renamed_service_and_one_from_another_node_are_tried_too(node):
    node.deploy("snapshot")
    node.redis("set order 1")
    stores = node.status.stores
    node.tell("kv", predecessors=("db",))
    node.refuse("other-volume", "kv")
    node.deploy("snapshot", "kv")
    assert node.redis("get order") == "1"
    node.tell("queue", stores={"n2": stores})
    assert "its data is in the volume `data` on n2" in node.refuse("other-volume", "queue")
    node.deploy("snapshot", "queue")


def test_it_holds_after_an_upgrade_a_crash_and_a_restart_of_lithos(node):
    machine = node.machine
    node.deploy("snapshot")
    node.redis("set order 1", "save")
    machine.kill()
    remove_tree(machine.root / "processes/.stores")
    machine.start()
    wait_until((machine.root / "processes/.stores/shop.json").exists, machine.describe)
    node.launch("slow")
    wait_until(lambda: node.status and node.status.pid, machine.describe)
    first_pid = node.status.pid
    machine.kill()
    machine.start()
    wait_until(lambda: node.status.pid not in (None, first_pid), machine.describe)
    (node.data / "go").touch()
    node.wait_for_refusal()
    node.deploy("snapshot")
    assert node.redis("get order") == "1"


def test_a_container_without_a_server_becomes_ready_and_may_replace_the_files(node):
    node.machine.stop()
    impatient = "from manor.lithos.master import store_guard; store_guard.SERVER_WITHIN_S = 10"
    node.machine.start(
        program=(sys.executable, "-c", f"{impatient}; from manor.lithos.commands import tree; tree.main()")
    )
    wait_until(node.machine.status)
    node.deploy("snapshot")
    node.redis("set order 1")
    node.launch("maintenance")
    wait_until(lambda: node.status and node.status.state == "ready", node.machine.describe)
    wait_until(lambda: not list(node.data.glob(".*")), node.machine.describe)
    node.run("mv /data/dump.rdb /data/new.db")
    assert "its data is in `new.db`" in node.refuse("log")
    assert not (node.data / "dump.rdb").exists()
    node.deploy("renamed")
    assert node.redis("get order") == "1"


def test_postgres_must_find_its_directory_or_a_copy(node):
    node.deploy("pg")
    node.run(f"{PSQL} 'insert into orders values (7)'")
    expected = "PostgreSQL created a new database in /data/18/docker, but its data is in `15` in the volume `data`"
    assert f"{expected} (the new one is unused, and you can delete it)" in node.refuse("pg-moved")
    assert expected in node.refuse("pg-moved")
    assert "in /elsewhere" in node.refuse("pg-outside")
    node.deploy("pg-tuned")
    node.stop()
    remove_tree(node.data / "18/docker")
    subprocess.run(["cp", "-a", node.data / "15", node.data / "18/docker"], check=True)
    node.deploy("pg-moved")
    node.deploy("pg-copying")
    assert node.run(f"{PSQL} 'table orders'") == "7"


def test_postgres_must_find_its_host_directory(node):
    node.deploy("pg-host")
    node.run(f"{PSQL} 'insert into orders values (7)'")
    assert f"its data is in {node.machine.host_dir}/old/15 on the node" in node.refuse("pg-host-moved")
    node.deploy("pg-host")
    assert node.run(f"{PSQL} 'table orders'") == "7"


def test_mariadb_must_find_its_directory_once_that_has_tables(node):
    node.deploy("mariadb-moved")
    node.run("mariadb -e 'select 1'")
    node.deploy("mariadb")
    node.run("mariadb -e 'create database shop; create table shop.orders as select 7'")
    assert "its data is in `old` in the volume `data`" in node.refuse("mariadb-moved")
    node.deploy("mariadb-tuned")
    assert node.run("mariadb -Ne 'select * from shop.orders'") == "7"
