"""`manor deploy --rehearse --dry-run` on one node, with a PostgreSQL of 1 GB and 10,000 uploads, while orders arrive.

The time is that from the order to the report, without the build, the upload and the migration. The migration adds a
column to the large table. The peer is `pg_dump` piped into `pg_restore`, for a second database of the same server. The
added wait is the longest order until the copy is removed, less the median one before it.
"""

from __future__ import annotations

import os
import re
import statistics
import subprocess
import tempfile
import time
from collections.abc import Iterable
from pathlib import Path

from benchmarks.measure import Row, Size, seconds
from tests.cli.demo.snapshot import installed_machines
from tests.data.rehearsal.shop import FILL, Shop
from tests.deploy.compose.deployment import Deployer
from tests.waiting import wait_until

UPLOADS = "import os\nfor n in range({count}): open(f'/uploads/old-{{n}}', 'wb').write(os.urandom(20_000))"
DUMP_AND_RESTORE = "pg_dump -U shop -Fc -Z0 shop | pg_restore -U shop -d copy"


def time_rehearsal(shop: Shop) -> float:
    command = [shop.user.program, "deploy", "--rehearse", "--dry-run"]
    environ = os.environ | shop.user.environ
    with subprocess.Popen(command, cwd=shop.path, env=environ, stdout=subprocess.PIPE, text=True) as client:
        lines = [(time.monotonic(), line) for line in client.stdout or ()]
    output = "".join(line for _, line in lines)
    assert client.returncode == 0 and "no table, column or row is gone" in output, output
    began_at = max(at for at, line in lines if line.startswith("shop: uploading"))
    ended_at = next(at for at, line in lines if "the rehearsal's report" in line)
    print("".join(f"{at - began_at:5.1f} s  {line}" for at, line in lines if began_at <= at <= ended_at))
    [migration_s] = re.findall(r"passed in (\S+) s", output)
    return ended_at - began_at - float(migration_s)


def run(size: Size) -> Iterable[Row]:
    rows, uploads = (4_000_000, 10_000) if size is Size.FULL else (1_000, 10)
    with tempfile.TemporaryDirectory(dir="/var/tmp") as directory, installed_machines(1) as cluster:
        shop = Shop(Deployer(cluster, Path(directory, "home"), None), Path(directory))
        shop.manor("setup", *cluster.names)
        shop.manor("deploy")
        for statement in (FILL.format(rows=rows), "vacuum (parallel 0, analyze)", "create database copy", "checkpoint"):
            shop.sql(statement)
        shop.manor("exec", "-T", "web", "python", "-c", UPLOADS.format(count=uploads))
        note = shop.sql("select pg_size_pretty(pg_database_size('shop'))")
        shop.write_release('migrations.AddField("Order", "paid", models.BooleanField(null=True))')
        shop.manor("deploy", "--dry-run")
        os.sync()
        with shop.customers() as traffic:
            durations, errors = traffic.durations_s, traffic.failures
            wait_until(lambda: len(durations) >= 50, "the first orders")
            before = len(durations)
            ours = time_rehearsal(shop)
            copy = cluster.file(cluster.names[0], "/var/lib/manor/rehearsals/shop")
            removal_s = seconds(lambda: wait_until(lambda: not copy.exists(), "the copy's removal", within_s=600))
        theirs = seconds(lambda: shop.manor("exec", "-T", "db", "sh", "-ec", DUMP_AND_RESTORE))
    added_s = max(durations[before:]) - statistics.median(durations[:before])
    yield Row("a rehearsal, without its migration", ours, "s", "pg_dump | pg_restore", theirs, note=note, at_most=0.5)
    yield Row("the removal of its copy, after the report", removal_s, "s")
    yield Row("production's failed requests", len(errors), "requests", note=f"of {len(durations)}", at_most=0)
    yield Row("production's longest added wait", added_s, "s", at_most=1)
