"""The guide to a major upgrade of PostgreSQL, followed on a real node while a client writes.

Debian's PostgreSQL stands in for the image of `db`, and conda-forge's build of the guide's version for that of `db17`.
"""

import re
import subprocess
from pathlib import Path

import pytest
import yaml

from tests.cli.demo.machines import machines
from tests.data.backup.test_methods import SERVERS
from tests.deploy.compose.stand_in_images import files_layer, write_postgres
from tests.docs.pages import DOCS, commands, is_shown
from tests.docs.procedures import Computer, parse_procedures
from tests.lithos.stand_ins.images import unpacked_packages
from tests.waiting import NODE_ERRORS, wait_until

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(1200), pytest.mark.backups]

# Like many applications, it exits without its database.
WRITER = (
    "while psql -U shop -qAtc 'insert into t default values returning n' >> /acks/rows; do sleep 0.05; done; exit 1"
)
NEW_FILES = (
    "bin/postgres", "bin/initdb", "bin/psql", "lib/plpgsql.so", "lib/dict_snowball.so", "share/*.sql", "share/*.sample",
    "share/*.txt", "share/postgres.bki", "share/extension/plpgsql*", "share/timezonesets", "share/tsearch_data",
    "share/zoneinfo/UTC",
)  # fmt: skip


def test_no_write_is_lost_and_the_old_volume_still_works(tmp_path):
    guide = (DOCS / "data/volumes.md").read_text().partition("\n## Upgrade PostgreSQL\n")[2]
    project = tmp_path / "shop"
    example = re.search(r"(?s)```yaml\n(.*?)```", guide)
    procedures = parse_procedures(guide.replace(example[0], ""))
    documented = yaml.safe_load(example[1])["services"]["db17"]
    version = documented["image"].removeprefix("postgres:")
    prefix = Path(SERVERS, "postgres-upgrade").resolve()
    subprocess.run([DOCS.parent / "scripts/install-from-conda", prefix, f"postgresql={version}"], check=True)
    write_postgres(project / "old", files_layer(unpacked_packages(), "usr/lib/postgresql/*/bin/pg_dump*"))
    write_postgres(
        project / "new", files_layer(Path("/"), *(f"{prefix}/{name}"[1:] for name in (*NEW_FILES, "bin/pg_isready")))
    )
    (project / ".env").write_text("DB_PASSWORD=secret\nKEEP=3\n")
    old = documented | {"image": "oci:old", "volumes": ["data:/var/lib/postgresql/data"]}
    path = {"PATH": f"{prefix}/bin:/usr/local/bin:/usr/sbin:/usr/bin:/bin"}
    new = documented | {"image": "oci:new", "environment": documented["environment"] | path}

    def write_project(host, **services):
        volumes = {"data": {}, "data17": {}, "acks": {}}
        if host:
            services["app"] = {
                "image": "oci:old",
                "entrypoint": ["sh", "-c", WRITER],
                "init": True,
                "restart": "always",
                "environment": {"PGHOST": host, "PGPASSWORD": "${DB_PASSWORD}"},
                "depends_on": [host],
                "volumes": ["acks:/acks"],
            }
        if host == "db17":
            volumes["data17"] = {"x-manor": {"backup": {"schedule": "0 0 1 1 *", "keep": "${KEEP}"}}}
        (project / "compose.yaml").write_text(yaml.safe_dump({"services": services, "volumes": volumes}))

    with machines(1) as cluster:
        user = Computer(cluster, tmp_path / "config", project)

        def follow(heading):
            for command in procedures[heading]:
                done = user.run(command)
                shown = dict(commands(guide)).get(command, [])
                assert [line for line in shown if not is_shown(line, done.stdout + done.stderr)] == []

        def query(host, statement):
            return user.manor("exec", "app", "psql", "-h", host, "-U", "shop", "-Atc", statement).stdout.split()

        def acknowledged():
            return cluster.file(cluster.names[0], "/var/lib/manor/volumes/shop/acks/rows").read_text().split()

        user.manor("setup", *cluster.names)
        write_project(None, db=old)
        user.manor("deploy")
        user.manor("exec", "db", "psql", "-U", "shop", "-c", "create table t (n serial primary key)")
        write_project(None, db=old | {"environment": old["environment"] | {"PGDATA": "/var/lib/postgresql/17/docker"}})
        assert "`--allow-empty db`" in user.manor("deploy", "--yes", status=1).stderr
        write_project("db", db=old, db17=new)
        follow("Add the new server")
        wait_until(lambda: len(acknowledged()) > 10, "writes", tolerate=NODE_ERRORS)

        follow("Copy the data")
        rehearsed = len(acknowledged())
        wait_until(lambda: len(acknowledged()) > rehearsed, "writes after the rehearsal", tolerate=NODE_ERRORS)
        follow("Lock the clients out")
        follow("Copy the data")
        before = acknowledged()
        write_project("db17", db17=new)
        follow("Switch")
        wait_until(lambda: len(acknowledged()) > len(before), "new writes", tolerate=NODE_ERRORS)
        rows = acknowledged()
        assert len(set(rows)) == len(rows)  # the number of a lost row would be used again
        assert set(rows) <= set(query("db17", "select n from t"))

        write_project("db17", db=old, db17=new)
        user.manor("deploy")
        follow("Return to the old version")
        assert set(before) <= set(query("db", "select n from t"))
        assert query("db17", "show server_version") == [version] != query("db", "show server_version")[:1]
