"""Real servers in lithos containers are backed up under steady writes, and their backups are drilled.

MySQL, MongoDB and Valkey need MANOR_TEST_SERVERS: a directory with conda-forge environments `mysql` (mysql-server,
mysql-client, valkey-server) and `mongo` (mongodb, pymongo).
"""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

import msgspec
import pytest

from manor.data.backup import drill, restore, take
from manor.data.backup.model import BackupFailed
from manor.host.volumes.disk.volume import Volume
from manor.model.backup_status import Drill, NodeBackups, VolumeBackupStatus
from manor.verwalter.health.backup_errors import describe_backup_errors
from tests.data.backup.places import ROOT, node_at
from tests.data.backup.test_node import KEY, configure
from tests.lithos.conftest import guest, machine  # noqa: F401
from tests.lithos.stand_ins.images import CACHE, make_image, unpacked_packages
from tests.waiting import wait_until

SERVERS = os.environ.get("MANOR_TEST_SERVERS")
CONFIG = """
executable: /bin/sh
arguments: [-ec, {start}]
environ: {{ PATH: "/opt/mysql/bin:/opt/mongo/bin:/usr/sbin:/usr/bin:/bin", SECRET: s3cret }}
writable-root: true
workdir: /data
fileno-limit: 65536
kill-timeout: 1
readiness: {{ exec: [/bin/sh, -c, {ready}], interval: 0.2, timeout: 60, deadline: 300 }}
volumes: {{ /data: !Volume {{ name: data }} }}
"""
DRILL = """
import sys
from pathlib import Path
from manor.data.backup import drill
from tests.data.backup.places import node_at
drill.run_drill(node_at(Path(sys.argv[1])), "shop/data")
"""


def config(start, ready):
    return CONFIG.format(start=msgspec.json.encode(start).decode(), ready=msgspec.json.encode(ready).decode())


@pytest.fixture
def node(machine):  # noqa: F811
    unpacked_packages()  # nothing can be downloaded from a bridged machine's network
    machine.default_sandbox(network="bridged")
    node = node_at(machine.root)
    configure(node, "cluster")
    node.restic().run(["init"])
    return node


def start_service(machine):  # noqa: F811
    machine.processes({"app": {"image": "v1", "config": "/config/app.yaml"}})
    machine.start()
    machine.wait_states(app_0="ready")


def start_drill(node):
    return subprocess.Popen([sys.executable, "-c", DRILL, node.master.parent], cwd=ROOT)


def drill_result(node):
    assert start_drill(node).wait() == 0
    assert not (node.directory / "volumes" / KEY / "drill").exists()
    return node.status(KEY).drill


@pytest.mark.system
@pytest.mark.slow
def test_a_drill_is_isolated_fails_on_bad_data_and_is_cleaned_up_after_a_crash(machine, node):  # noqa: F811
    start = (
        "echo start >> starts; [ ! -e corrupt ]; while [ -e hang ]; do busybox sleep 1; done;"
        "busybox ip -o link; exec busybox httpd -f -p 80"
    )
    machine.image("shop/v1", {"app": config(start, "busybox wget -qO- http://127.0.0.1/starts")})
    start_service(machine)
    volume, pid = node.target(KEY).path, machine.pid("shop/app.0")

    good = take.back_up(node, KEY)
    assert drill_result(node).text == f"restored {good.id[:8]}; app became healthy on it"
    log = (node.directory / "volumes" / KEY / "drill.log").read_text()
    assert [line.split()[1] for line in log.splitlines() if " mtu " in line and "UP" in line] == ["lo:"]

    (volume / "corrupt").touch()
    take.back_up(node, KEY)
    result = drill_result(node)
    assert result.failed and "it has exited" in result.text
    assert node.status(KEY).verified.startswith(good.id)

    (volume / "corrupt").rename(volume / "hang")
    take.back_up(node, KEY)
    with start_drill(node) as process:
        starts = node.directory / "volumes" / KEY / "drill/restored/data/starts"
        wait_until(lambda: starts.exists() and starts.read_text().count("start") == 2, "the drill's container")
        process.kill()
    wait_until(lambda: drill.remove_leftovers(node, KEY) or not starts.exists(), "the cleanup")
    assert machine.groups_of_commands() == []
    assert (machine.pid("shop/app.0"), (volume / "starts").read_text()) == (pid, "start\n")


def test_drills_follow_their_schedule_and_a_failed_one_is_reported_and_repeated():
    day, weekly = 86_400_000, "0 0 * * 4"  # 1970 began on a Thursday
    passed = VolumeBackupStatus(since=0, last_good=day, drill=Drill(time=day, text=""))
    failed = msgspec.structs.replace(passed, drill=Drill(time=day, failed=True, text=""))
    assert [drill.is_due(one, weekly, 2 * day) for one in (VolumeBackupStatus(since=0), passed, failed)] == [0, 0, 1]
    assert [drill.is_due(passed, schedule, 8 * day) for schedule in (weekly, "0 0 1 * *", "never")] == [1, 0, 0]
    errors = [describe_backup_errors(NodeBackups(volumes={KEY: one}, due={KEY: day}), day) for one in (passed, failed)]
    assert errors == [None, f"the restore drill of {KEY} failed"]


def key_value_store(name, options, method):
    client = f"{name}-cli --no-auth-warning -a s3cret"
    start = f"echo requirepass $SECRET > /tmp/a.conf; exec {name}-server {options}"
    return start, f"{client} ping | grep PONG", f"{client} incr n", f"{client} get n", method


MYSQL = "mysql -uroot -Ne"
MONGO = "python -c 'import pymongo; t = pymongo.MongoClient(\"127.0.0.1\").d.t; {}'"
DATABASES = [
    pytest.param(*key_value_store("redis", "--requirepass s3cret", "bgsave"), id="redis"),
    pytest.param(
        *key_value_store("redis", "/tmp/a.conf --appendonly yes", "paused"), id="redis-aof", marks=pytest.mark.backups
    ),
    pytest.param(*key_value_store("valkey", "/tmp/a.conf", "bgsave"), id="valkey", marks=pytest.mark.backups),
    pytest.param(
        "rm /usr/bin/mariadb; o='--user=root --datadir=/data/db --mysqlx=0';"
        "[ -d db ] || mysqld $o --initialize-insecure; exec mysqld $o",
        f"{MYSQL} 'create database if not exists d; create table if not exists d.t (n int)'",
        f"{MYSQL} 'insert into d.t values (1)'",
        f"{MYSQL} 'select count(*) from d.t'",
        "paused",
        id="mysql",
        marks=pytest.mark.backups,
    ),
    pytest.param(
        "exec mongod --dbpath /data",
        MONGO.format("t.find_one()"),
        MONGO.format("[t.insert_one({}) for _ in range(100)]"),
        MONGO.format("print(t.count_documents({}))"),
        "paused",
        id="mongodb",
        marks=pytest.mark.backups,
    ),
]


@pytest.mark.system
@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize(("start", "ready", "write", "count", "method"), DATABASES)
def test_every_write_from_before_the_backup_is_restored(machine, node, request, start, ready, write, count, method):  # noqa: F811
    images = tempfile.TemporaryDirectory(dir=CACHE)
    request.addfinalizer(images.cleanup)
    make_image(Path(images.name, "v1"), {"config/app.yaml": config(start, ready)})
    Path(images.name, "v1/opt").mkdir(exist_ok=True)
    for name in ("mysql", "mongo") if SERVERS and "redis" not in start else ():
        subprocess.run(["cp", "-al", Path(SERVERS, name).resolve(), Path(images.name, "v1/opt", name)], check=True)
    (machine.images / "shop").symlink_to(images.name)

    def inside(script):
        words = ("--master", machine.config, "--in", "shop/app.0", "sh", "-c", script)
        done = machine.run("lithos_cmd", *words, stdin=subprocess.DEVNULL)
        assert done.returncode == 0, done.stderr + machine.describe()
        return done.stdout

    start_service(machine)
    inside(f"{write}; (while {write}; do sleep 0.02; done) </dev/null >/dev/null 2>&1 &")
    before = int(inside(count))
    snapshot = take.back_up(node, KEY)
    assert snapshot.method == method
    wait_until(lambda: int(inside(count)) > before, "more writes")
    drilled = drill_result(node).text
    assert drilled.endswith("app became healthy on it")
    assert ("CHECK TABLE passed" in drilled) == ("mysqld" in start)
    if method == "bgsave":
        inside(count.replace("get n", "config set requirepass unknown"))
        with pytest.raises(BackupFailed, match="password is not known"):
            take.back_up(node, KEY)

    machine.stop()
    restore.stage(node, snapshot, KEY, "transfer")
    Volume(node.target(KEY).path).activate("transfer")
    start_service(machine)
    assert int(inside(count)) >= before > 0
