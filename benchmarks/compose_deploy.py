"""`manor deploy` of a Compose project (Django, a worker, PostgreSQL) to three nodes that share this machine.

The base images are small stand-ins on disk and the CA is pebble, so downloads and a public CA's delay are not included.
Last, the database's volume moves to another node while rows are appended to its largest table.
"""

from __future__ import annotations

import itertools
import json
import tempfile
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from benchmarks.measure import Row, Size, in_turn, seconds
from tests.deploy.compose.deployment import Deployer, bare_nodes, django_project, set_version

ROLLING_S_MAX = 9
RETIRED_WITHIN_S = 2  # the old instances stop after the command has returned
RESUME_WITHIN_S = 120


def run(size: Size) -> Iterable[Row]:
    count, runs = (3, 9) if size is Size.FULL else (1, 1)
    with tempfile.TemporaryDirectory(prefix="manor-bench-") as place, bare_nodes(Path(place), count) as user:
        project = django_project(Path(place))
        deploy = partial(user.manor, project, "deploy")
        setup_s, deploy_s, https_s = map(seconds, (user.set_up, deploy, partial(user.wait_for_version, 1)))
        note = f"setup {setup_s:.0f} s, deploy {deploy_s:.0f} s, certificate {https_s:.0f} s more"
        yield Row(f"from {count} bare nodes to HTTPS on each", setup_s + deploy_s + https_s, "s", note=note)
        yield Row("a deployment without a change", in_turn(runs, partial(seconds, deploy))[0], "s", note="goal: 1 s")
        (project / "at-once.yaml").write_text("services: {web: {deploy: {update_config: {parallelism: 0}}}}")
        ways = [
            ("rolling", (), ROLLING_S_MAX),
            ("all instances at once", ("-f", "compose.yaml", "-f", "at-once.yaml"), None),
        ]
        versions = itertools.count(2)

        def change(options: tuple[str, ...]) -> float:
            time.sleep(RETIRED_WITHIN_S)
            set_version(project, version := next(versions))
            return seconds(partial(deploy, *options)) + seconds(partial(user.wait_for_version, version))

        with user.load() as traffic:
            for way, options, at_most in ways[:runs]:
                (change_s,) = in_turn(min(runs, 5), partial(change, options))
                yield Row(f"a one-line change with its build, {way}", change_s, "s", at_most=at_most)
        note = f"of {len(traffic.durations_s)}"
        yield Row("failed meanwhile", len(traffic.failures), "requests", note=note, at_most=0)
        if count > 1:
            yield move_volume(user, project, mib=1024)


def move_volume(user: Deployer, project: Path, mib: int) -> Row:
    """Downtime is the longest time without a page, each of which queries the database."""
    row = "repeat(md5(random()::text), 250)"  # fills a page of 8 KiB
    statements = (
        "create unlogged table ballast (filler text); alter table ballast alter filler set storage plain",
        f"insert into ballast select {row} from generate_series(1, {mib * 128})",
        "vacuum freeze analyze",  # or autovacuum rewrites every freshly loaded page during the move
        "checkpoint",
    )
    user.manor(project, "exec", "db", "psql", "-U", "shop", *(f"--command={one}" for one in statements))
    (volume,) = json.loads(user.manor(project, "volumes", "--json"))
    target = next(name for name in user.cluster.names if name != volume["node"])
    writer = f"echo 'insert into ballast select {row} \\watch 0.1' | psql -qU shop"  # until the database stops
    started = user.page(target)["database_started"]
    with user.load() as traffic, ThreadPoolExecutor() as pool:
        pages = traffic.responses
        pool.submit(user.manor, project, "exec", "db", "busybox", "timeout", "600", "sh", "-c", writer, status=None)
        began = time.monotonic()
        move = pool.submit(seconds, partial(user.manor, project, "volumes", "move", "data", target))
        served, served_at, downtime_s = 0, time.monotonic(), 0.0
        while not served or pages[served - 1]["database_started"] == started:
            time.sleep(0.02)
            downtime_s = max(downtime_s, time.monotonic() - served_at)
            if len(pages) > served:
                served, served_at = len(pages), time.monotonic()
            if move.done() and time.monotonic() > began + move.result() + RESUME_WITHIN_S:
                raise TimeoutError("the site did not resume after the move")
    note = f"{volume['size'] >> 20} MiB, moved in {move.result():.0f} s; goal: 10 s"
    return Row("downtime of moving the database's volume", downtime_s, "s", note=note)
