"""A dump is loaded on the node's own disk, and then copied into its replicated volume."""

import json

import pytest

from tests.data.storage.testbed import SMALL, open_testbed
from tests.deploy.compose.stand_in_images import write_postgres

pytestmark = [pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(1800)]

PSQL = ["psql", "--username=shop", "--no-align", "--tuples-only", "--command"]
DATABASE = {
    "image": "oci:images/postgres",
    "environment": dict.fromkeys(("POSTGRES_USER", "POSTGRES_PASSWORD"), "shop"),
    "healthcheck": {"test": ["CMD", "pg_isready", "--host=127.0.0.1"], "start_period": "5m", "start_interval": "2s"},
    "volumes": ["data:/var/lib/postgresql/data"],
}
PREPARE = "CREATE TABLE t (n int); CREATE TABLE mounts AS SELECT pg_read_file('/proc/self/mounts')"
BACKUP = {
    "service": "db",
    "command": [*PSQL, "COPY t TO STDOUT"],
    "restore": [*PSQL, PREPARE, "--command", "COPY t FROM STDIN"],
}


def test_every_row_comes_back(tmp_path):
    with open_testbed(tmp_path) as bed:
        write_postgres(bed.project / "images/postgres")
        project = {"services": {"db": DATABASE}, "volumes": {"data": {"x-manor": SMALL | {"backup": BACKUP}}}}
        (bed.project / "compose.yaml").write_text(json.dumps(project))
        bed.enable()
        bed.manor("deploy")

        def query(statement):
            return bed.manor("exec", "db", *PSQL, statement).strip()

        def options_of_data(mounts):
            return next(line.split()[3].split(",") for line in mounts.splitlines() if "/postgresql/data " in line)

        query("CREATE TABLE t AS SELECT generate_series(1, 50000) AS n")
        bed.manor("backup", "enable", "/backups/repository")
        bed.manor("backup", "now")
        query("DELETE FROM t WHERE n > 10")
        bed.manor("backup", "restore", "ledger", "--yes")
        assert query("SELECT count(DISTINCT n) FROM t") == "50000"
        assert "sync" not in options_of_data(query("TABLE mounts"))
        assert "sync" in options_of_data(query("SELECT pg_read_file('/proc/self/mounts')"))
        assert not list(bed.cluster.file(bed.holder("ledger/data"), "/var/lib/manor/backup").rglob("restore"))
