"""`manor rollback --with-data` on one node, with a PostgreSQL of 1 GB and 10,000 uploads, while orders arrive.

The peer is `manor backup restore --at` to the same moment, which replaces the same volumes and leaves the code alone.
It follows the rollback, so the two prepare the same data. The release changes both web services, and adds a column.
The repository is a directory on the node, with a key that is cheap to derive. The clients never retry.
"""

from __future__ import annotations

import os
import re
import tempfile
import time
from collections.abc import Iterable
from functools import partial
from pathlib import Path

from benchmarks.measure import Row, Size
from tests.restores.shop import Shop, open_shop

FILL = "create table history as select n, repeat(md5(n::text), 30) as note from generate_series(1, {rows}) as n"
UPLOAD_BYTES = 20_000


def fill(rows: int, uploads: int, shop: Shop) -> None:
    shop.manor("exec", "web", "psql", "-c", FILL.format(rows=rows), "-c", "vacuum freeze", "-c", "checkpoint")
    volume = shop.cluster.file("node1", "/var/lib/manor/volumes/shop/uploads")
    owner = volume.stat()
    for number in range(uploads):
        (volume / f"old-{number}").write_bytes(os.urandom(UPLOAD_BYTES))
        os.chown(volume / f"old-{number}", owner.st_uid, owner.st_gid)


def under_traffic(shop: Shop, *words: str) -> tuple[str, float, float, int, int]:
    """Return a command's output and time, the longest wait, and the numbers of failed requests and of all."""
    os.sync()
    with shop.traffic(may_fail=True) as responses:
        began_at = time.monotonic()
        output = shop.manor(*words, "--yes")
        took_s = time.monotonic() - began_at
    shop.amounts()
    failed = sum(not response.code for response in responses)
    return output, took_s, max(response.waited_s for response in responses), failed, len(responses)


def run(size: Size) -> Iterable[Row]:
    rows, uploads = (1_015_000, 10_000) if size is Size.FULL else (1_000, 10)
    with (
        tempfile.TemporaryDirectory(dir="/var/tmp") as directory,
        open_shop(Path(directory), 1, prepare=partial(fill, rows, uploads)) as shop,
    ):
        note = shop.manor("exec", "web", "psql", "-Atc", "select pg_size_pretty(pg_database_size('shop'))").strip()
        shop.order()
        shop.deploy(2, "--version", "v2")
        output, ours_s, wait_s, failed, requests = under_traffic(shop, "rollback", "--with-data")
        [moment] = re.findall(r"all writes since (\S+), when", output)
        _, peers_s, peers_wait_s, peers_failed, _ = under_traffic(shop, "backup", "restore", "shop", "--at", moment)
    peer = "a plain restore"
    yield Row("failed requests", failed, "requests", note=f"of {requests}; {peer}: {peers_failed}", at_most=0)
    yield Row("the longest wait", wait_s, "s", peer, peers_wait_s, note=note, at_most=1.2)
    yield Row("the whole command", ours_s, "s", peer, peers_s)
