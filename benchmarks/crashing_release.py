"""What an update costs the clients of examples/orders, whose `web` pauses, with manor's default settings.

The parts are releases that crash, good ones while an event stream is open, unhealthy ones, and ones that serve errors.
"""

from __future__ import annotations

import itertools
import statistics
import tempfile
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from benchmarks.measure import Row, Size
from tests.compose.applications import orders
from tests.compose.applications.images import stand_ins
from tests.compose.deployment import Deployer
from tests.demo.machines import machines
from tests.waiting import wait_until

PARTS = ("crash", "stream", "unhealthy", "errors")
REQUESTS_PER_S = 20
TRAFFIC_MARGIN_S = 3.0  # before and after each deployment
BASELINE_S = 30.0  # of good traffic, for the release watch to compare with
RECOVERED_S = 5.0  # without a failed request
GIVE_UP_S = 180.0
STREAM_ADDS_S_MAX = 3
ERRORS_S_MAX = 60

_Deployments = list[list[orders.Request]]  # the requests during each


class _Shop:
    """The deployed project."""

    def __init__(self, user: Deployer, project: Path) -> None:
        self.project = project
        self.site = orders.Site(user.cluster.address(user.cluster.names[0]))
        self.version = 1
        self._user = user
        self._labels = itertools.count()

    def deploy(self) -> None:
        self._user.manor(self.project, "deploy")

    def good_release(self) -> list[orders.Request]:
        self.version += 1
        orders.set_version(self.project, self.version)
        with orders.traffic([self.site], f"good{next(self._labels)}", REQUESTS_PER_S) as requests:
            time.sleep(TRAFFIC_MARGIN_S)
            self.deploy()
            time.sleep(TRAFFIC_MARGIN_S)
        return requests

    def bad_release(self, *, status: int | None, baseline_s: float = TRAFFIC_MARGIN_S) -> list[orders.Request]:
        """Deploy the edited project, and send requests until they have stopped failing or `GIVE_UP_S` have passed."""
        with orders.traffic([self.site], f"bad{next(self._labels)}", REQUESTS_PER_S) as requests:
            time.sleep(baseline_s)
            self._user.manor(self.project, "deploy", status=status)
            time.sleep(TRAFFIC_MARGIN_S)
            deadline = time.monotonic() + GIVE_UP_S
            while _has_just_failed(requests) and time.monotonic() < deadline:
                time.sleep(1)
        return requests


def run(size: Size, parts: Sequence[str] = PARTS) -> Iterable[Row]:
    measurements = {"crash": _crash, "stream": _stream, "unhealthy": _unhealthy, "errors": _errors}
    with tempfile.TemporaryDirectory(prefix="manor-bench-", dir="/var/tmp") as place, machines(1) as cluster:
        home = Path(place)
        user = Deployer(cluster, home, trust=None)
        user.manor(home, "setup", *cluster.names)
        with stand_ins(home):
            shop = _Shop(user, orders.checkout(home / "orders"))
            for part in parts:
                yield from measurements[part](shop, size)


def _crash(shop: _Shop, size: Size) -> Iterator[Row]:
    releases = 10 if size is Size.FULL else 2
    shop.deploy()
    good, crashing = [], []
    for number in range(releases):
        good.append(shop.good_release())
        with orders.crashing(shop.project, before_listening=number % 2 == 1):
            crashing.append(shop.bad_release(status=1))
        assert shop.site.version() == shop.version

    good_waits, waits = _longest_waits(good), _longest_waits(crashing)
    yield Row(f"{releases} releases that crash: the longest wait", max(waits), "s", "a good one", max(good_waits))
    yield Row("  in the median release", statistics.median(waits), "s", "a good one", statistics.median(good_waits))
    yield _failed("failed during crashing releases", crashing)
    yield _failed("failed during good releases", good)
    lost = orders.lost(shop.site, list(itertools.chain(*good, *crashing)))
    yield Row("handled twice", len(orders.handled_twice(shop.site)), "requests", at_most=0)
    yield Row("confirmed, but the row or upload is missing", len(lost), "requests", at_most=0)


def _stream(shop: _Shop, size: Size) -> Iterator[Row]:
    releases = 5 if size is Size.FULL else 1
    without, streaming = [], []
    with orders.with_events(shop.project):
        shop.deploy()
        for _ in range(releases):
            without.append(shop.good_release())
            with orders.subscriber(shop.site) as connections:
                wait_until(lambda: any(connections), "the first event")
                streaming.append(shop.good_release())
                wait_until(lambda: any(connections[1:]), "an event from the new release")

    waits = _longest_waits(streaming)
    waits_without = _longest_waits(without)
    added_s = statistics.median(waits) - statistics.median(waits_without)
    yield Row(f"{releases} releases with an open stream: the longest wait", max(waits), "s", "none", max(waits_without))
    yield Row("  the stream adds, in the median release", added_s, "s", at_most=STREAM_ADDS_S_MAX)
    yield _failed("failed with an open stream", streaming)


def _unhealthy(shop: _Shop, size: Size) -> Iterator[Row]:
    releases = 3 if size is Size.FULL else 1
    unhealthy = []
    with orders.with_health_check(shop.project):
        for _ in range(releases):
            shop.deploy()
            with orders.failing_to_list(shop.project):
                unhealthy.append(shop.bad_release(status=1))
    yield Row(f"{releases} unhealthy releases: the longest wait", max(_longest_waits(unhealthy)), "s")
    yield _failed("failed during unhealthy releases", unhealthy)


def _errors(shop: _Shop, size: Size) -> Iterator[Row]:
    releases = 3 if size is Size.FULL else 1
    usual_site = shop.site
    shop.site = orders.Site(usual_site.address, port=80)
    spans = []
    with orders.on_port_80(shop.project):
        for _ in range(releases):
            shop.deploy()
            with orders.failing_to_list(shop.project):
                requests = shop.bad_release(status=None, baseline_s=BASELINE_S)
            failed = [request for request in requests if request.error is not None]
            ends = [request.due + request.wait_s for request in failed]
            spans.append(max(ends) - min(ends))
    shop.site = usual_site
    note = f"the longest of {', '.join(f'{span:.1f}' for span in spans)}"
    yield Row("a release that serves errors does so for", max(spans), "s", note=note, at_most=ERRORS_S_MAX)


def _has_just_failed(requests: list[orders.Request]) -> bool:
    since = time.monotonic() - RECOVERED_S
    return any(request.error is not None and request.due + request.wait_s > since for request in requests)


def _failed(what: str, deployments: _Deployments) -> Row:
    requests = list(itertools.chain(*deployments))
    causes = Counter(str(request.error) for request in requests if request.error is not None)
    notes = [f"of {len(requests)}", *(f"{count} with {cause}" for cause, count in causes.most_common())]
    return Row(what, causes.total(), "requests", at_most=0, note="; ".join(notes))


def _longest_waits(deployments: _Deployments) -> list[float]:
    return [max(request.wait_s for request in requests) for requests in deployments]
