"""lithos runs one real PostgreSQL on a directory, whatever its processes file and `lithos_cmd` ask for."""

import json
import subprocess
import tempfile
from pathlib import Path

import pytest

from manor.lithos.instance.database_lock import CLAIMS_FILE, WRITER_FILE
from manor.model.names import name_instance
from tests.lithos.stand_ins.images import CACHE, make_image, unpacked_packages
from tests.waiting import wait_until

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(900)]

PSQL = "/usr/lib/postgresql/*/bin/psql -Atq postgres -c"
# As in supabase/postgres: the process has another name, and `-D` is a directory of settings.
WRAPPED = """
    bin=$(echo /usr/lib/postgresql/*/bin); cp $bin/postgres $bin/.wrapped; chown app /data
    [ -s /data/PG_VERSION ] || gosu app $bin/initdb --no-sync --auth=trust --username=root /data
    mkdir /settings; cp /data/pg_*.conf /settings; chmod -R a+r /settings
    echo "data_directory = '/data'" > /settings/postgresql.conf
    exec gosu app $bin/.wrapped -D /settings
"""
REDIS_IN_A_SCRIPT = """
executable: /bin/sh
arguments: [-c, "cp /usr/bin/redis-server /tmp/cache; /tmp/cache --dir /data; echo ended"]
environ: { PATH: "/usr/bin:/bin" }
writable-root: true
kill-if-unhandled: true
kill-timeout: 100
readiness: { exec: [/bin/sh, -c, "redis-cli set key kept"], interval: 0.5, timeout: 60, deadline: 300 }
volumes: { /data: !Volume { name: data } }
"""


def config(script, ready=f"{PSQL} 'select 1'", subpath="main"):
    return f"""
        executable: /bin/sh
        arguments: [-c, {json.dumps(script)}]
        environ: {{ PATH: /usr/sbin:/usr/bin:/sbin:/bin }}
        writable-root: true
        stop-signal: INT
        kill-timeout: 100
        readiness: {{ exec: [/bin/sh, -c, {json.dumps(ready)}], interval: 0.5, timeout: 60, deadline: 300 }}
        volumes: {{ /data: !Volume {{ name: data, subpath: {subpath} }}, /archive: !Volume {{ name: archive }} }}
    """


@pytest.fixture(scope="module")
def images():
    configs = {
        "config/plain.yaml": config("exec /entrypoints/postgres"),
        "config/wrapped.yaml": config(WRAPPED),
        "config/neighbor.yaml": config("exec /entrypoints/postgres", subpath="other"),
        "config/sidecar.yaml": config("exec sleep 900", ready="cp /data/PG_VERSION /archive && touch /data/saved"),
        "config/script.yaml": REDIS_IN_A_SCRIPT,
        "config/pid1.yaml": f"{REDIS_IN_A_SCRIPT}pid-1: true",
        "config/init.yaml": f"{REDIS_IN_A_SCRIPT}pid-1: true\ninit: true",
    }
    unpacked_packages()
    with tempfile.TemporaryDirectory(dir=CACHE) as directory:
        make_image(Path(directory, "v1"), configs)
        yield directory


@pytest.fixture
def node(machine, images):
    machine.default_sandbox(network="bridged")
    (machine.images / "shop").symlink_to(images)
    return machine


def entry(name, instances=1):
    return {"image": "v1", "config": f"/config/{name}.yaml", "instances": instances}


def run(node, *words):
    return node.run("lithos_cmd", "--master", node.config, *words, stdin=subprocess.DEVNULL)


def sql(node, instance, text):
    wait_until(lambda: node.states().get(instance) == "ready", node.describe)
    done = run(node, "--in", instance, "sh", "-c", f"{PSQL} '{text}'")
    assert done.returncode == 0, done.stderr
    return done.stdout.split()


def wait_for_waiting(node, instance, holder):
    expected = f"waits for {name_instance(holder)}, which runs PostgreSQL on the volume `data`"
    wait_until(lambda: node.error(instance) == expected, node.describe)
    status = node.instances()[instance]
    assert (status.state, status.database, status.pid) == ("waiting", "data", None)


@pytest.mark.parametrize(("kind", "is_from_older_release"), [("plain", True), ("wrapped", False)])
def test_the_successor_waits_also_after_lithos_was_killed(node, kind, is_from_older_release):
    node.processes({"db-a": entry(kind)})
    node.start()
    sql(node, "shop/db-a.0", "create table orders as select 1")
    node.kill()
    if is_from_older_release:
        (claims,) = node.run_dir.rglob(CLAIMS_FILE)
        claims.unlink()
        claims.with_name(WRITER_FILE).unlink()
    node.processes({"db-a": entry(kind), "db-b": entry(kind)})
    node.start()
    wait_for_waiting(node, "shop/db-b.0", "shop/db-a.0")
    sql(node, "shop/db-a.0", "insert into orders values (2)")

    assert node.switch({"db-b": entry(kind)}).returncode == 0

    assert sql(node, "shop/db-b.0", "table orders") == ["1", "2"]
    assert node.error("shop/db-b.0") == ""
    assert not node.metric("failures_total")


@pytest.mark.parametrize("kind", ["script", "pid1", "init"])
def test_redis_saves_although_its_script_forwards_no_signal(node, kind):
    node.processes({"cache": entry(kind)})
    node.start()
    wait_until(lambda: node.states().get("shop/cache.0") == "ready", node.describe)
    wait_until(lambda: node.instances()["shop/cache.0"].database == "data", node.describe)
    assert node.stop() == 0
    (snapshot,) = node.root.rglob("dump.rdb")
    assert b"kept" in snapshot.read_bytes()


def test_one_replica_gets_a_new_directory_and_clients_and_other_databases_run_beside_it(node):
    node.processes({"db": entry("plain", 2)})
    node.start()
    holder = wait_until(lambda: [name for name, state in node.states().items() if state == "ready"], node.describe)[0]
    (other,) = {"shop/db.0", "shop/db.1"} - {holder}
    wait_for_waiting(node, other, holder)
    wait_until(lambda: node.instances()[holder].database == "data", node.describe)
    lock_file = node.root / "volumes/shop/data/main/postmaster.pid"
    before = lock_file.read_text()

    node.switch({"db": entry("plain", 2), "backup": entry("sidecar", 2), "neighbor": entry("neighbor")})
    wait_until(lambda: list(node.states().values()).count("ready") == 4, node.describe)

    client = run(node, "--one-off", "shop", "db", "sh", "-c", "/usr/lib/postgresql/*/bin/psql --version")
    assert client.stdout.startswith("psql (PostgreSQL)"), client.stderr
    for words in ([], ["sh", "-c", "postgres -D /data"]):
        server = run(node, "--one-off", "shop", "db", *words)
        assert server.returncode != 0
        assert f"{name_instance(holder)}, which runs PostgreSQL on the volume `data`; stop that one" in server.stderr
    assert lock_file.read_text() == before
