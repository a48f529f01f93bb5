"""What an update costs the clients of examples/orders, whose `web` pauses, with manor's default settings.

The parts are releases that crash, good ones while an event stream is open, unhealthy ones, and ones that serve errors.
Only the last sets `watch: auto`, without which they would stay.
`MANOR_BENCH_CRASHES` sets the number of releases that crash; up to ten good ones are spread evenly between them.

If a request fails that should not, or the run breaks off, a directory /var/tmp/manor-bench-logs-* keeps the node's logs
and the times of the failed requests. The project's nginx writes its errors to `lithos/`, like every container.

The parts' names are `crash`, `stream`, `unhealthy` and `errors`. On an overloaded machine, the waiting requests can
exceed the 1,024 connections of the project's own nginx.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import shutil
import statistics
import tempfile
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime
from pathlib import Path

from benchmarks.measure import Row, Size
from tests.cli.demo.machines import machines
from tests.deploy.compose.applications import orders
from tests.deploy.compose.applications.images import stand_ins
from tests.deploy.compose.deployment import Deployer
from tests.waiting import wait_until

PARTS = ("crash", "stream", "unhealthy", "errors")
REQUESTS_PER_S = 20
TRAFFIC_MARGIN_S = 3.0  # before and after each deployment
BASELINE_S = 30.0  # of good traffic, for the release watch to compare with
RECOVERED_S = 5.0  # without a failed request
GIVE_UP_S = 180.0
STREAM_ADDS_S_MAX = 3
ERRORS_S_MAX = 120  # of which the rule waits 60
GOOD_RELEASES_MAX = 10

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
        with self._traffic("good") as requests:
            time.sleep(TRAFFIC_MARGIN_S)
            self.deploy()
            time.sleep(TRAFFIC_MARGIN_S)
        return requests

    def bad_release(self, *, serves_errors: bool = False) -> list[orders.Request]:
        """Deploy the edited project, and send requests until they have stopped failing or `GIVE_UP_S` have passed."""
        with self._traffic("bad", may_fail=serves_errors) as requests:
            time.sleep(BASELINE_S if serves_errors else TRAFFIC_MARGIN_S)
            self._user.manor(self.project, "deploy", status=None if serves_errors else 1)
            time.sleep(TRAFFIC_MARGIN_S)
            deadline = time.monotonic() + GIVE_UP_S
            while _has_just_failed(requests) and time.monotonic() < deadline:
                time.sleep(1)
        return requests

    @contextlib.contextmanager
    def _traffic(self, kind: str, *, may_fail: bool = False) -> Iterator[list[orders.Request]]:
        """Send requests during one release, print their result, and keep the logs if something went wrong."""
        label = f"{kind}{next(self._labels)}"
        requests: list[orders.Request] = []
        try:
            with orders.traffic([self.site], label, REQUESTS_PER_S) as requests:
                yield requests
        except Exception:
            self._keep_logs(label, requests)
            raise
        failures = sum(request.error is not None for request in requests)
        waited = f"the longest wait {_longest_waits([requests])[0]:.1f} s"
        began = _wall_time(requests[0].due)
        print(f"{began} {label}: {failures} of {len(requests)} failed, {waited}, load {os.getloadavg()[0]:.1f}")
        if failures and not may_fail:
            self._keep_logs(label, requests)

    def _keep_logs(self, label: str, requests: list[orders.Request]) -> None:
        """Copy the node's logs before they are rotated, and list the failed requests beside them."""
        directory = Path(tempfile.mkdtemp(prefix=f"manor-bench-logs-{label}-", dir="/var/tmp"))
        print(f"the logs of {label} are in {directory}")
        failures = (
            f"sent {_wall_time(request.due)} failed {_wall_time(request.due + request.wait_s)} {request.error}\n"
            for request in requests
            if request.error is not None
        )
        (directory / "failed-requests.log").write_text("".join(failures))
        cluster = self._user.cluster
        (node,) = cluster.names
        for name in ("lithos", "verwalter"):
            with contextlib.suppress(shutil.Error):  # a file was rotated meanwhile; the others are copied
                shutil.copytree(cluster.file(node, f"/var/log/{name}"), directory / name, symlinks=True)
        journal = cluster.run(node, "journalctl", "--utc", "--output=short-iso-precise")
        (directory / "journal.log").write_text(journal)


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
    releases = int(os.environ.get("MANOR_BENCH_CRASHES", 10 if size is Size.FULL else 2))
    shop.deploy()
    good, crashing = [], []
    for number in range(releases):
        if len(good) * releases <= number * GOOD_RELEASES_MAX:
            good.append(shop.good_release())
        with orders.crashing(shop.project, before_listening=number % 2 == 1, module=f"missing_{number}"):
            crashing.append(shop.bad_release())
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
                unhealthy.append(shop.bad_release())
    yield Row(f"{releases} unhealthy releases: the longest wait", max(_longest_waits(unhealthy)), "s")
    yield _failed("failed during unhealthy releases", unhealthy)


def _errors(shop: _Shop, size: Size) -> Iterator[Row]:
    releases = 3 if size is Size.FULL else 1
    usual_site = shop.site
    shop.site = orders.Site(usual_site.address, port=80)
    spans = []
    with orders.on_port_80(shop.project), orders.with_automatic_rollback(shop.project):
        for _ in range(releases):
            shop.deploy()
            with orders.failing_to_list(shop.project):
                requests = shop.bad_release(serves_errors=True)
            failed = [request for request in requests if request.error is not None]
            ends = [request.due + request.wait_s for request in failed]
            spans.append(max(ends) - min(ends))
    shop.site = usual_site
    note = f"the longest of {', '.join(f'{span:.1f}' for span in spans)}"
    yield Row("a release that serves errors does so for", max(spans), "s", note=note, at_most=ERRORS_S_MAX)


def _wall_time(monotonic: float) -> str:
    moment = datetime.fromtimestamp(time.time() - time.monotonic() + monotonic, UTC)
    return moment.isoformat(timespec="milliseconds")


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
