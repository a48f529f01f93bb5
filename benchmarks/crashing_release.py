"""What a release that crashes costs the clients of examples/orders, whose `web` pauses, beside what a good one does."""

from __future__ import annotations

import itertools
import statistics
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path

from benchmarks.measure import Row, Size
from tests.compose.applications import orders
from tests.compose.applications.images import stand_ins
from tests.compose.deployment import Deployer
from tests.demo.machines import machines

REQUESTS_PER_S = 20
TRAFFIC_MARGIN_S = 3.0  # before and after each deployment


def run(size: Size) -> Iterable[Row]:
    with tempfile.TemporaryDirectory(prefix="manor-bench-", dir="/var/tmp") as place, machines(1) as cluster:
        home = Path(place)
        user = Deployer(cluster, home, trust=None)
        user.manor(home, "setup", *cluster.names)
        with stand_ins(home):
            yield from _rows(user, orders.checkout(home / "orders"), releases=10 if size is Size.FULL else 2)


def _rows(user: Deployer, project: Path, releases: int) -> Iterator[Row]:
    site = orders.Site(user.cluster.address(user.cluster.names[0]))
    user.manor(project, "deploy")
    good, crashing = [], []
    for version in range(2, 2 + releases):
        orders.set_version(project, version)
        good.append(_requests_during(partial(user.manor, project, "deploy"), site, f"good{version}"))
        with orders.crashing(project, before_listening=version % 2 == 1):
            deploy = partial(user.manor, project, "deploy", status=1)
            crashing.append(_requests_during(deploy, site, f"crashing{version}"))
        assert site.version() == version

    good_waits, waits = _longest_waits(good), _longest_waits(crashing)
    yield Row(f"{releases} releases that crash: the longest wait", max(waits), "s", "a good one", max(good_waits))
    yield Row("  in the median release", statistics.median(waits), "s", "a good one", statistics.median(good_waits))
    for kind, deployments in (("crashing", crashing), ("good", good)):
        requests = list(itertools.chain(*deployments))
        failed = sum(request.error is not None for request in requests)
        yield Row(f"failed during {kind} releases", failed, "requests", at_most=0, note=f"of {len(requests)}")
    lost = orders.lost(site, list(itertools.chain(*good, *crashing)))
    yield Row("handled twice", len(orders.handled_twice(site)), "requests", at_most=0)
    yield Row("confirmed, but the row or upload is missing", len(lost), "requests", at_most=0)


def _requests_during(deploy: Callable[[], object], site: orders.Site, label: str) -> list[orders.Request]:
    with orders.traffic([site], label, REQUESTS_PER_S) as requests:
        time.sleep(TRAFFIC_MARGIN_S)
        deploy()
        time.sleep(TRAFFIC_MARGIN_S)
    return requests


def _longest_waits(deployments: list[list[orders.Request]]) -> list[float]:
    return [max(request.wait_s for request in requests) for requests in deployments]
