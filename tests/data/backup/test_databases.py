"""Real databases on real nodes: their cluster or their node is destroyed, and every earlier row is served again."""

import json
import re
import time

import pytest

from tests.cli.demo.machines import machines
from tests.data.backup.test_cluster import s3_repository, sftp_repository
from tests.deploy.compose.applications.images import write_mariadb
from tests.deploy.compose.deployment import Deployer
from tests.deploy.compose.stand_in_images import files_layer, write_postgres, write_python
from tests.lithos.stand_ins.images import unpacked_packages
from tests.waiting import NODE_ERRORS, wait_until

pytestmark = [
    pytest.mark.system,
    pytest.mark.slow,
    pytest.mark.timeout(1200),
    pytest.mark.backups,
]

COMPOSE = """\
services:
  postgres:
    image: oci:images/postgres
    environment: { POSTGRES_USER: shop, POSTGRES_PASSWORD: secret }
    healthcheck: { test: pg_isready -U shop, interval: 1s, retries: 120 }
    volumes: [postgres:/var/lib/postgresql/data]
  mariadb:
    image: oci:images/mariadb
    environment: { MARIADB_DATABASE: shop, MARIADB_USER: shop, MARIADB_PASSWORD: secret }
    healthcheck: { test: mariadb-admin ping, interval: 1s, retries: 120 }
    volumes: [mariadb:/var/lib/mysql]
  app:
    image: oci:images/python
    command: [python, -c, "import time; time.sleep(9999)"]
    stop_grace_period: 1s
    volumes: [sqlite:/data, uploads:/uploads]
volumes: { postgres: , mariadb: , sqlite: , uploads: }
"""
SQLITE = """python -c 'import sqlite3, sys
database = sqlite3.connect("/data/app.db", isolation_level=None, timeout=60)
database.execute("pragma journal_mode = wal")
print(*database.execute(sys.argv[1]).fetchone() or ())'"""
CLIENTS = {"postgres": "psql -U shop -Atc", "mariadb": "mariadb -ushop -psecret shop -Ne", "app": SQLITE}


def test_every_write_from_before_the_backup_survives_the_cluster(tmp_path, monkeypatch):
    project = tmp_path / "shop"
    for name, write in (("postgres", write_postgres), ("mariadb", write_mariadb), ("python", write_python)):
        write(project / "images" / name)
    (project / "compose.yaml").write_text(COMPOSE)
    with machines(2) as cluster:
        old, new = cluster.names
        user = Deployer(cluster, tmp_path / "old", None)

        def manor(*words):
            started_at = time.monotonic()
            output = user.manor(project, *words)
            if words[0] != "exec":
                print(f"{time.monotonic() - started_at:5.1f} s  manor {' '.join(words[:3])}", flush=True)
            return output

        def doctor():
            return user.manor(project, "doctor", "--cluster=default", status=None)

        def shell(service, script):
            return manor("exec", service, "sh", "-ec", script)

        def counts():
            rows = {name: int(shell(name, f"{client} 'select count(*) from t'")) for name, client in CLIENTS.items()}
            return rows | {"uploads": len(shell("app", "ls /uploads").split())}

        repository = s3_repository(cluster, new, monkeypatch)
        manor("setup", old)
        manor("deploy")
        assert "none of shop/mariadb, shop/postgres, shop/sqlite, shop/uploads" in doctor()
        key = re.search(r"recovery key: (\w+)", manor("backup", "enable", *repository))[1]
        for name, client in CLIENTS.items():
            shell(name, f"{client} 'create table t (n integer)'")
            upload = "echo $n > /uploads/$n;" if name == "app" else ""
            loop = f'n=0; while {client} "insert into t values ($n)"; do {upload} n=$((n + 1)); sleep 0.05; done'
            shell(name, f"({loop}) </dev/null >/dev/null 2>&1 &")
        wait_until(lambda: min(counts().values()) > 10, "writes", within_s=60, tolerate=NODE_ERRORS)
        before = counts()
        methods = dict(re.findall(r"shop/(\w+): saved as \w+ \(method: (\w+)\)", manor("backup", "now")))
        assert methods == dict.fromkeys(("postgres", "mariadb", "sqlite"), "paused") | {"uploads": "live"}
        assert all(count > before[name] for name, count in counts().items())
        drills = manor("backup", "drill")
        assert [bool(re.search(rf"{name} became healthy", drills)) for name in CLIENTS] == [True, True, False]
        assert re.findall(r"(?m)^shop/(\w+):.* stayed up", drills) == ["sqlite", "uploads"]
        assert "SQLite's integrity check passed" in drills and "CHECK TABLE passed" in drills
        assert "none of" not in doctor()
        cluster.kill_node(old)

        user = Deployer(cluster, tmp_path / "new", None)
        (tmp_path / "key").write_text(key)
        manor("setup", new)
        manor("backup", "enable", *repository, f"--key-file={tmp_path / 'key'}")
        manor("backup", "restore", "shop", "--yes")  # which confirms that the old cluster is gone
        manor("deploy")
        for name, client in CLIENTS.items():
            query = f"select count(distinct n) from t where n < {before[name]}"
            assert int(shell(name, f"{client} '{query}'")) == before[name]
        uploads = " ".join(f"/uploads/{number}" for number in range(before["uploads"]))
        assert shell("app", f"cat {uploads}").split() == list(map(str, range(before["uploads"])))


DUMPED = """\
services:
  db:
    image: oci:images/postgres
    environment: { POSTGRES_USER: shop, POSTGRES_PASSWORD: secret, VERSION: "${VERSION:-1}" }
    healthcheck: { test: pg_isready -U shop, interval: 1s, retries: 120 }
    volumes: [data:/var/lib/postgresql/data]
volumes:
  data: { x-manor: { backup: { schedule: every 30s, keep: 100, command: pg_dumpall -U shop } } }
"""


def test_dumps_are_restored_in_place_and_onto_a_node_that_was_added_later(tmp_path, monkeypatch):
    project = tmp_path / "shop"
    write_postgres(project / "images/postgres", files_layer(unpacked_packages(), "usr/lib/postgresql/*/bin/pg_dump*"))
    (project / "compose.yaml").write_text(DUMPED)
    with machines(3) as cluster:
        first, second, third = cluster.names
        user = Deployer(cluster, tmp_path / "user", None)

        def manor(*words, status=0):
            started_at = time.monotonic()
            output = user.manor(project, *words, status=status)
            print(f"{time.monotonic() - started_at:5.1f} s  manor {' '.join(words[:4])}", flush=True)
            return output

        def query(statement):
            return manor("exec", "db", "psql", "-U", "shop", "-Atc", statement).strip()

        def stored():
            return [one["id"] for one in json.loads(manor("backup", "list", "shop", "--stored", "--json"))]

        manor("setup", first)
        manor("deploy")
        query("create table t (n int); insert into t values (1)")
        earlier = len(stored())
        file = wait_until(lambda: stored()[earlier + 1 :] or None, "a stored dump", within_s=180, tolerate=NODE_ERRORS)[
            0
        ]
        query("delete from t")
        manor("backup", "restore", "shop", "--snapshot", file)  # without off-site backups
        assert query("select n from t") == "1"

        manor("backup", "enable", *sftp_repository(cluster, third, tmp_path), "--drill-schedule=never")
        manor("setup", second, third)
        query("update t set n = 2")
        monkeypatch.setenv("VERSION", "2")
        assert re.search(r"shop/data: saved as \w+ \(method: command\)", manor("deploy", "--backup"))
        assert "db became healthy" in manor("backup", "drill")
        assert "loads it when you deploy" in manor("backup", "restore", "shop", "-p", "staging", "--node", second)
        assert "`manor deploy` creates it" in manor("volumes", "move", "staging/data", third, status=1)
        manor("deploy", "-p", "staging")
        assert manor("exec", "staging/db", "psql", "-U", "shop", "-Atc", "select n from t").strip() == "2"
        manor("down", "-p", "staging", "--yes")

        query("update t set n = 3")
        earlier = max(stored())

        def holder():
            [volume] = (one for one in json.loads(manor("volumes", "--json")) if one["name"] == "shop/data")
            newer = [one for one in stored() if one > earlier]  # the first may have begun before the update
            return next(
                (one["hosts"][1] for one in volume["backups"] if one["hosts"][1:] and one["file"] in newer[1:]), None
            )

        copy = wait_until(holder, "a copy of a new dump", within_s=240, tolerate=NODE_ERRORS)
        cluster.kill_node(first)
        wait_until(lambda: "(dead)" in manor("volumes", status=None), "its death", within_s=180, tolerate=NODE_ERRORS)
        manor("backup", "restore", "shop", "--yes", "--node", third if copy == second else second)
        assert query("select n from t") == "3"  # the stored dump is the newer one
        [off_site] = json.loads(manor("backup", "list", "shop", "--json"))
        manor("backup", "restore", "shop", "--snapshot", off_site["id"], "--yes")  # the dead node may have a dump
        assert query("select n from t") == "2"
        assert "(method: command)" in manor("backup", "now", "shop")
