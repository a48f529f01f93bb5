"""`manor deploy --rehearse` on a real node: Django's migrations on PostgreSQL, then MariaDB and SQLite."""

import json
import os
import re
import signal
import subprocess

import msgspec
import pytest

from manor.config.ports import VERWALTER_PORT
from manor.model.rehearsal.messages import Order, Process, Status
from tests.cli.demo.snapshot import installed_machines
from tests.data.rehearsal.shop import FILL, PORT, Shop
from tests.deploy.compose.applications.images import write_mariadb
from tests.deploy.compose.deployment import Deployer
from tests.deploy.compose.stand_in_images import write_python
from tests.waiting import NODE_ERRORS, wait_until

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(1200)]

NODE = "node1"
COPIES = "/var/lib/manor/rehearsals"
REHEARSE_ONLY = ("deploy", "--rehearse", "--dry-run")
# This migration passes only on the copy, and only if that has the data and leads nowhere else.
ON_THE_COPY = """
import os, socket, urllib.request

def look_around(apps, editor):
    assert apps.get_model("shop", "Order").objects.count() >= 3000 and os.listdir("/uploads")
    open("/uploads/from-the-copy", "w").close()
    urllib.request.urlopen("http://web:8000/health")
    try:
        socket.create_connection(("ADDRESS", PORT), 9)
    except OSError as error:
        assert error.strerror == "Network is unreachable"
    else:
        raise AssertionError("production was reached")
"""
LOCK = "lock shop_order in share mode; select pg_sleep(2); update shop_order set note = '' where note is null"


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    directory = tmp_path_factory.mktemp("rehearsal")
    with installed_machines(1) as cluster:
        shop = Shop(Deployer(cluster, directory / "home", None), directory)
        shop.manor("setup", NODE)
        assert "no rehearsal, because no release is running" in shop.manor("deploy", "--rehearse")
        shop.sql(FILL.format(rows=3000))
        shop.token = json.loads(shop.manor("token", "create", "ci", "--role=deployer", "--project=shop", "--json"))[
            "token"
        ]
        yield shop


def leftovers(shop):
    """Return the node's copies, scratch containers and their cgroups."""
    places = f"{COPIES}/* /run/lithos/containers/*rehearsal* /sys/fs/cgroup/*/lithos.slice/*rehearsal*"
    places += " /sys/fs/cgroup/lithos.slice/*rehearsal*"
    return shop.user.cluster.run(NODE, "sh", "-c", f"ls -d {places} 2>/dev/null; true").split()


def await_removal(shop):
    wait_until(lambda: leftovers(shop) == [], "the removal of the copy", within_s=180, tolerate=NODE_ERRORS)


def releases(shop):
    return json.loads(shop.manor("releases", "--json"))


def test_a_deployer_tries_a_migration_on_an_isolated_copy_while_orders_go_on(shop, monkeypatch):
    code = ON_THE_COPY.replace("ADDRESS", shop.user.cluster.address(NODE)).replace("PORT", str(PORT))
    shop.write_release(f"migrations.RunPython(look_around), migrations.RunSQL({LOCK!r})", code=code)
    before = releases(shop)
    with shop.customers() as traffic, monkeypatch.context() as patch:
        wait_until(lambda: traffic.responses, "the first order")
        patch.setenv("MANOR_TOKEN", shop.token)
        # Without SSH, the command has no root on the node.
        patch.setattr(Deployer, "environ", shop.user.environ | {"MANOR_SSH_COMMAND": "false"})
        output = shop.manor(*REHEARSE_ONLY)
    assert traffic.failures == []
    assert "- web-before-deploy passed in" in output
    assert float(re.search(r"- db: `shop_order` was locked against writes for (\S+) s\n", output)[1]) >= 1
    assert re.search(r"- db: `shop_order`: NULLs filled in \S+ of \S+ rows\n", output)
    assert "- the new release: db, web became healthy" in output
    assert "on the migrated data: db, web became healthy" in output
    assert "- not compared: the contents of `uploads`" in output
    assert "- not started: cleanup, worker" in output
    assert shop.sql("select count(*) from shop_order where note = ''") == "0"
    assert "from-the-copy" not in shop.manor("exec", "-T", "web", "busybox", "ls", "/uploads")
    assert [release["version"] for release in releases(shop)] == [release["version"] for release in before]
    await_removal(shop)


def test_the_reported_size_leaves_out_the_log_that_is_not_copied(shop):
    for _ in range(6):
        shop.sql("select pg_logical_emit_message(true, 'filler', ''), pg_switch_wal()")
    for _ in range(2):
        shop.sql("checkpoint")
    tables_mib = int(shop.sql("select sum(pg_database_size(oid))::bigint >> 20 from pg_database"))
    assert int(shop.sql("select count(*) from pg_ls_waldir()")) >= 4
    shop.write_release("")
    copied_mib = float(re.search(r"- copied (\S+) MiB", shop.manor(*REHEARSE_ONLY))[1])
    assert tables_mib < copied_mib < tables_mib + 3 * 16  # a segment has 16 MiB


def test_the_rule_stops_a_migration_that_fails_only_on_real_data(shop, monkeypatch):
    monkeypatch.setenv("REHEARSE", "true")
    shop.write_release('migrations.AlterUniqueTogether("Order", {("email",)})')
    count = len(releases(shop))
    output = shop.manor("deploy", "--yes", status=1)
    assert "nothing was deployed, because web-before-deploy failed in the rehearsal: exited with code 1" in output
    assert "could not create unique index" in output
    assert len(releases(shop)) == count
    await_removal(shop)


def test_a_service_that_fails_on_the_copy_stops_the_deployment(shop):
    shop.write_release("")
    wsgi = shop.path / "shop/wsgi.py"
    working = wsgi.read_text()
    wsgi.write_text("raise RuntimeError('a setting is missing')")
    try:
        output = shop.manor("deploy", "--rehearse", status=1)
    finally:
        wsgi.write_text(working)
    assert "because web failed in the rehearsal: exited with code" in output
    assert "Worker failed to boot" in output


def test_lost_data_needs_a_yes_and_the_release_keeps_the_report(shop):
    shop.sql("create table coupons as select n as id, n as code from generate_series(1, 70) as n")
    shop.write_release("migrations.RunSQL('alter table coupons drop code; delete from coupons where id <= 5')")
    line = "db: `coupons`: the column `code` is gone, with 70 values; 5 of 70 rows deleted"
    output = shop.manor("deploy", "--rehearse", status=1)
    assert f"! {line}\n" in output
    assert "hazard: shop: in the rehearsal, this release deleted or overwrote data of db in `coupons`" in output
    assert shop.sql("select count(code) from coupons") == "70"

    shop.manor("deploy", "--rehearse", "--yes")
    shop.keep_release()
    assert shop.sql("select count(*) from coupons") == "65"
    assert {"text": line, "is_warning": True} in releases(shop)[0]["origin"]["rehearsal"]


def test_an_unlogged_table_that_is_dropped_needs_a_yes_although_the_copy_lacks_its_rows(shop):
    shop.sql("create unlogged table carts as select 1 as id")
    shop.write_release("migrations.RunSQL('drop table carts')")
    output = shop.manor("deploy", "--rehearse", status=1)
    shop.sql("drop table carts")
    assert "! db: the unlogged table `carts` is gone\n" in output
    assert "! db: the copy lacked the rows of unlogged tables: `carts`\n" in output


def test_the_running_release_is_checked_on_the_migrated_data(shop):
    shop.write_release('migrations.RenameField("Order", "note", "remark")', columns="remark")
    output = shop.manor(*REHEARSE_ONLY, "--yes")
    assert "- the new release: db, web became healthy" in output
    assert re.search(r"! v\S+ on the migrated data: web failed: it is not healthy after", output)
    assert "status 1: its output is hidden, because it may have secrets" in output


def test_too_little_disk_space_is_refused_before_the_copy(shop):
    shop.write_release("")
    await_removal(shop)
    shop.user.cluster.run(NODE, "sh", "-ec", f"mkdir -p {COPIES}; mount -t tmpfs -o size=10m small {COPIES}")
    try:
        output = shop.manor("deploy", "--rehearse", status=1)
    finally:
        shop.user.cluster.run(NODE, "umount", COPIES)
    assert re.search(rf"{NODE} cannot rehearse: the copy needs .* in {COPIES}, and 9.5 MiB is available", output)
    assert "copying" not in output


def test_too_little_memory_is_refused_before_the_copy(shop):
    shop.write_release("")
    await_removal(shop)
    lower = "sed 's/^MemAvailable:.*/MemAvailable: 141312 kB/' /proc/meminfo > /run/meminfo"
    shop.user.cluster.run(NODE, "sh", "-ec", f"{lower}; mount --bind /run/meminfo /proc/meminfo")
    try:
        output = shop.manor("deploy", "--rehearse", status=1)
    finally:
        shop.user.cluster.run(NODE, "umount", "--lazy", "/proc/meminfo")
    assert re.search(rf"{NODE} cannot rehearse: the copy needs .* of memory, and 10.0 MiB is available", output)
    assert "copying" not in output


def test_the_node_runs_only_images_of_the_project(shop):
    process = Process(name="web", image="../other/web", config="/config/service.yaml")
    order = Order(running=[], migrations=[], new=[process], databases={}, host_names={}, up_timeout_s=1, min_age_s=1)
    agent = shop.user.cluster.agent(NODE, VERWALTER_PORT, shop.token, answer_within_s=120)
    path = "/v1/rehearsals/shop/" + agent.send("POST", "/v1/rehearsals/shop", msgspec.to_builtins(order))["id"]
    error = wait_until(lambda: agent.send("POST", path, {}, Status).error, "the refusal")
    agent.send("POST", f"{path}/close", {})
    assert "write a plain name below `image-dir`" in error


@pytest.mark.parametrize("event", ["Ctrl-C", "killed client", "killed service", "power loss"])
def test_the_copy_is_removed_after(shop, event):
    shop.write_release("migrations.RunSQL('select pg_sleep(9999)')")
    cluster = shop.user.cluster
    with subprocess.Popen(
        [shop.user.program, "deploy", "--rehearse"],
        cwd=shop.path,
        env=os.environ | shop.user.environ,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        text=True,
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
    ) as client:
        try:
            assert "rehearsal: running web-before-deploy\n" in client.stdout
            assert f"{COPIES}/shop" in leftovers(shop)
            if event == "Ctrl-C":
                client.send_signal(signal.SIGINT)
                assert client.wait(120) == 130
            elif event == "killed service":
                cluster.run(NODE, "systemctl", "kill", "--signal=KILL", "manor-rehearsal@*")
                assert client.wait(120) == 1
            elif event == "power loss":
                cluster.kill_node(NODE)
                assert (cluster.spec(NODE).disk / COPIES[1:] / "shop/volumes/data").exists()
                cluster.start_node(NODE)
        finally:
            client.kill()
    await_removal(shop)
    healthy = ("exec", "-T", "web", "busybox", "wget", "-qO-", "http://127.0.0.1:8000/health")
    wait_until(lambda: shop.user.complete(shop.path, *healthy, status=None).returncode == 0, "the shop", within_s=300)


NOTES = """\
services:
  db:
    image: oci:images/mariadb
    command: [mariadbd, --innodb-log-file-size=4M]
    environment: { MARIADB_DATABASE: notes, MARIADB_USER: notes, MARIADB_PASSWORD: secret }
    healthcheck: { test: mariadb-admin ping, interval: 1s, retries: 120 }
    networks: { default: { aliases: [mysql] } }
    volumes: [data:/var/lib/mysql]
  migrate:
    image: oci:images/mariadb
    entrypoint: [mariadb, -hmysql, -unotes, -psecret, notes, -e, "$STATEMENTS"]
    depends_on: { db: { condition: service_healthy } }
  app:
    image: oci:images/python
    command: [python, /app/main.py]
    init: true
    ports: ["8001:8000"]
    volumes: [./app:/app, files:/files]
    depends_on: { migrate: { condition: service_completed_successfully } }
volumes: { data: , files: }
x-manor: { files: [./app], update: { watch: "off" } }
"""
# It migrates when it starts, and asks the name server itself, as nginx does.
NOTES_APP = """\
import http.server, sqlite3, subprocess
subprocess.run(["busybox", "nslookup", "-type=a", "mysql.", "127.0.0.11"], check=True)
database = sqlite3.connect("/files/app.db")
database.executescript("pragma journal_mode = wal; STATEMENTS")
http.server.test(http.server.SimpleHTTPRequestHandler, port=8000, bind="0.0.0.0")
"""


def test_mariadb_and_a_service_that_migrates_its_sqlite_file_are_compared(shop, tmp_path):
    project = tmp_path / "notes"
    write_mariadb(project / "images/mariadb")
    write_python(project / "images/python")
    (project / "compose.yaml").write_text(NOTES)
    (project / "app").mkdir()

    def deploy(statements, *options, status):
        (project / ".env").write_text(f"STATEMENTS='{statements}'")
        (project / "app/main.py").write_text(NOTES_APP.replace("STATEMENTS", statements))
        done = shop.user.complete(project, "deploy", *options, status=status)
        return done.stdout + done.stderr

    create = "create table if not exists t (id int primary key, n int); replace into t values (1, 1), (2, 2), (3, 3)"
    deploy(create, status=0)
    output = deploy("delete from t where id = 1; update t set n = 0 where id = 2", "--rehearse", status=1)
    for database in ("db", "files/app.db"):
        assert f"! {database}: `t`: 1 of 3 rows deleted; 1 of 3 rows rewritten in `n`\n" in output
    assert "on the migrated data: app, db became healthy" in output

    # The rule also covers a project whose only migration is in a start command.
    undeclared = re.sub(r"\{ migrate: .*", "[db]", re.sub(r"  migrate:\n(    .*\n)+", "", NOTES))
    (project / "compose.yaml").write_text(undeclared.replace("{ files:", "{ rehearse: true, files:"))
    output = deploy("drop table t", "--remove-orphans", status=1)
    assert "! files/app.db: the table `t` is gone, with 3 rows\n" in output
    assert "delete from" not in shop.user.manor(project, "exec", "-T", "app", "busybox", "cat", "/app/main.py")

    shop.user.manor(project, "down", "--yes")
    output = deploy("drop table t", "--rehearse", status=1)
    assert "hazard: notes: no rehearsal, because no release is running, so this one would start untried" in output
    shop.user.manor(project, "down", "-v", "--yes")
