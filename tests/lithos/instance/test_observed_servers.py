"""lithos observes which containers are servers. A shell that holds MySQL's file stands in for one."""

import json
import subprocess

import pytest

from manor.lithos.instance.database_lock import CLAIMS_FILE, WRITER_FILE
from tests.waiting import wait_until

pytestmark = pytest.mark.system

SERVER = "busybox sleep 1; cd /data; exec 3<> ibdata1; echo serving; exec busybox sleep 900"
SCRIPTS = {
    "server": SERVER,
    "app": "cd /data; exec 3<> app.db; exec busybox sleep 900",
    "crash": "busybox sleep 2; false",
}
VOLUMES = "volumes: {/data: !Volume {name: data}}\nkill-timeout: 1\n"


@pytest.fixture
def node(machine):
    machine.default_sandbox()
    configs = {name: f"executable: /bin/sh\narguments: [-c, {json.dumps(text)}]\n" for name, text in SCRIPTS.items()}
    configs["named"] = "executable: /bin/mysqld\narguments: [--datadir=/data]\n"
    image = machine.image("shop/v1", {name: text + VOLUMES for name, text in configs.items()})
    (image / "bin/mysqld").write_text(f"#!/bin/sh\n{SERVER}\n")
    (image / "bin/mysqld").chmod(0o755)
    return machine


@pytest.fixture
def plain_node(node):
    """Its image has no sign of a database, so replicas wait the shortest time."""
    (node.images / "shop/v1/bin/mysqld").unlink()
    return node


def entry(name, instances=1):
    return {"image": "v1", "config": f"/config/{name}.yaml", "instances": instances}


def run(node, *words):
    return node.run("lithos_cmd", "--master", node.config, "--one-off", "shop", *words, stdin=subprocess.DEVNULL)


def waiting_for_a_server(node):
    return {name for name in node.states() if node.error(name).endswith("runs MariaDB or MySQL on the volume `data`")}


def test_one_of_several_replicas_becomes_the_server_and_the_next_takes_over(node):
    node.processes({"db-a": entry("server", 3)})
    node.start()
    wait_until(lambda: len(waiting_for_a_server(node)) == 2 and node.said("serving"), node.describe)
    assert node.said("serving") == 1

    assert run(node, "db-a", "sh", "-c", "echo dump > /data/dump; echo done").stdout == "done\n"
    second = run(node, "db-a", "sh", "-c", "true; mysqld")
    assert second.returncode == 1 and "cannot run a second server beside shop/db." in second.stderr
    assert "a second server would corrupt the data of shop/db." in run(node, "db-a").stderr

    node.switch({"db-b": entry("server")})
    wait_until(lambda: node.said("serving") == 2 and node.states() == {"shop/db-b.0": "ready"}, node.describe)


def test_redis_checks_a_file_beside_a_running_server_although_both_are_one_program(plain_node):
    node = plain_node
    image = node.images / "shop/v1"
    (image / "config/redis.yaml").write_text(f"executable: /bin/redis-server\narguments: [--dir, /data]\n{VOLUMES}")
    (image / "bin/redis-server").write_text('#!/bin/sh\necho "${0##*/} $1"; [ "$1" != --dir ] || exec sleep 1000\n')
    (image / "bin/redis-server").chmod(0o755)
    (image / "bin/redis-check-rdb").symlink_to("redis-server")
    node.processes({"db": entry("redis")})
    node.start()
    node.wait_states(db_0="ready")
    assert run(node, "db", "redis-check-rdb", "dump.rdb").stdout == "redis-check-rdb dump.rdb\n"
    assert "cannot run a second server" in run(node, "db", "sh", "-c", "$(echo redis)-server").stderr


def test_a_server_is_reported_without_a_rival_and_a_sidecar_is_not(plain_node):
    node = plain_node
    node.processes({"db": entry("server"), "sidecar": entry("app")})
    node.start()
    node.wait_states(db_0="ready", sidecar_0="ready")
    wait_until(lambda: node.instances()["shop/db.0"].database == "data", node.describe)
    assert not node.instances()["shop/sidecar.0"].database


def test_replicas_on_one_file_all_start_and_are_no_database(plain_node):
    node = plain_node
    node.processes({"web": entry("app", 3)})
    node.start()
    instances = node.wait_states(web_0="ready", web_1="ready", web_2="ready")
    assert [(bool(status.database), status.restarts, status.error) for status in instances.values()] == [
        (0, 0, None)
    ] * 3
    first, *others = sorted(node.record(name).started_at for name in instances)
    assert min(others) - first > 2.5


def test_a_crash_loop_does_not_keep_its_fix_from_starting(plain_node):
    node = plain_node
    node.processes({"web-a": entry("crash")})
    node.start()
    wait_until(lambda: node.states().get("shop/web-a.0") == "ready", node.describe)
    node.switch({"web-a": entry("crash"), "web-b": entry("app")})
    wait_until(lambda: node.states().get("shop/web-b.0") == "ready", node.describe)


@pytest.mark.parametrize("kind", ["named", "server"])
def test_a_container_of_the_last_release_keeps_its_directory(node, kind):
    node.processes({"db-a": entry(kind)})
    node.start()
    wait_until(lambda: node.said("serving"), node.describe)
    node.kill()
    (claims,) = node.run_dir.rglob(CLAIMS_FILE)
    claims.with_name(WRITER_FILE).unlink()
    claims.unlink()
    if kind == "named":  # its claim counts even while no process has the file open
        directory = node.root / "volumes/shop/data"
        (directory / "ibdata1").unlink()
        claim = {"server": "MariaDB or MySQL", "directory": str(directory), "volume": "data", "is_certain": True}
        claims.write_text(json.dumps([claim | {"programs": []}]))

    successor = "renamed" if kind == "named" else "db-b"
    node.processes({"db-a": entry(kind), successor: entry(kind)})
    node.start()
    wait_until(lambda: waiting_for_a_server(node) == {f"shop/{successor}.0"}, node.describe)
    assert node.said("serving") == 1
