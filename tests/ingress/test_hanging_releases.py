"""Releases that hang, and good ones whose clients look as if they did.

All sites run side by side behind one real nginx, because a hang takes most of a minute to show. The ingress' metrics
are recorded, and those of each site are then played to the real scheduler.
"""

import contextlib
import itertools
import threading
import time
from collections import Counter, defaultdict
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple

import pytest
from prometheus_client.multiprocess import MultiProcessCollector

from manor.model.ingress.outcomes import METRIC
from manor.model.ingress.routes import declared_routes
from tests.ingress.nginx import Ingress
from tests.verwalter.scheduler.watched_project import SAMPLE_MS, WatchedProject
from tests.waiting import wait_until

pytestmark = pytest.mark.system

BASELINE_REQUESTS = 20


class Site(NamedTuple):
    """All that its visitors do after the release. Before it, they got `page`."""

    request: str
    gives_up: bool = False
    hangs: bool = False
    page: str = "/"
    prefix: str = ""


SITES = {
    "clients-give-up": Site("GET /", hangs=True, gives_up=True),
    "clients-keep-waiting": Site("GET /", hangs=True),
    "api": Site("GET /api/orders", hangs=True, page="/api/orders", prefix="/api"),
    "long-polls": Site("GET /?wait"),
    "streams": Site("GET /events"),
    "impatient-visitors": Site("GET /?wait", gives_up=True),
    "unfinished-uploads": Site("POST /"),
}


class Application(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        site = SITES[self.headers["Host"].removesuffix(".test")]
        exists = self.path == site.page.removeprefix(site.prefix)
        if self.path == "/events":
            self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n\r\n")
            self.wait_for_close()
        elif self.path.endswith("?wait") or (exists and site.hangs and self.server.is_released):
            self.wait_for_close()
        else:
            self.wfile.write(b"HTTP/1.1 %d -\r\nContent-Length: 0\r\n\r\n" % (200 if exists else 404))

    def wait_for_close(self):
        with contextlib.suppress(OSError):
            self.rfile.read()

    do_POST = wait_for_close


class Server(ThreadingHTTPServer):
    request_queue_size = 128
    is_released = False


def read_outcomes(ingress):
    outcomes = defaultdict(Counter)
    if any(path.stat().st_size for path in ingress.directory.glob("histogram*")):
        for metric in MultiProcessCollector(None, str(ingress.directory)).collect():
            for sample in metric.samples:
                if sample.name == METRIC:
                    outcomes[sample.labels["role"]][sample.labels["outcome"]] = sample.value
    return outcomes


def visit(ingress, name):
    request = SITES[name].request
    connection = ingress.network.socket()
    connection.connect(("127.0.0.1", 80))
    length = 100 if request.startswith("POST") else 0
    connection.sendall(f"{request} HTTP/1.1\r\nHost: {name}.test\r\nContent-Length: {length}\r\n\r\n".encode())
    return connection


def release(ingress, version):
    routes = []
    for name, site in SITES.items():
        options = {"path": site.prefix, "strip-path": True} if site.prefix else {}
        routes += declared_routes(f"{name}/web", {"routes": [{"domain": f"{name}.test", "port": 8000, **options}]})
    ingress.serve(routes, versions={route.service: version for route in routes})


def record_visits(ingress):
    """Return each site's outcomes in each of cantal's intervals, until the hangs have lasted a while."""
    recording = defaultdict(list)
    totals = read_outcomes(ingress)

    def record_interval():
        with contextlib.ExitStack() as impatient:
            for name, site in SITES.items():
                (impatient if site.gives_up else ingress).enter_context(visit(ingress, name))
            time.sleep(SAMPLE_MS / 1000)
        for name, outcomes in read_outcomes(ingress).items():
            recording[name].append(outcomes - totals[name])
            totals[name] = outcomes
        return all(totals[name]["hung"] >= 4 for name, site in SITES.items() if site.hangs)

    wait_until(record_interval, lambda: str(totals), tolerate=OSError)
    return recording


@pytest.fixture
def recording():
    with Ingress() as ingress, ingress.network.call(Server, ("127.0.0.2", 8000), Application) as server:
        threading.Thread(target=server.serve_forever, args=[0.05]).start()
        try:
            release(ingress, "v1")
            wait_until(lambda: ingress.problems() == [], tolerate=OSError)
            for name, site in SITES.items():
                assert {ingress.request(f"{name}.test", site.page)[0] for _ in range(BASELINE_REQUESTS)} == {200}
                wait_until(lambda name=name: read_outcomes(ingress)[name]["ok"] == BASELINE_REQUESTS, tolerate=OSError)
            release(ingress, "v2")
            server.is_released = True
            return record_visits(ingress)
        finally:
            server.shutdown()


def judge(outcomes):
    shop = WatchedProject()
    shop.deploy("v2", "web")
    # A failure has to last for a minute, so the end of the recording goes on.
    shop.web_outcomes = itertools.chain(outcomes, itertools.cycle(outcomes[len(outcomes) // 2 :]))
    version = shop.run(len(outcomes) * SAMPLE_MS / 1000 + 90)
    return version, shop.verdict


def test_only_a_release_that_hangs_is_rolled_back(recording):
    for name, site in SITES.items():
        version, verdict = judge(recording[name])
        if site.hangs:
            assert (version, verdict.outcome) == ("v1", "rolled back"), name
            assert verdict.reason.startswith("web hangs"), name
        else:
            assert (version, verdict.outcome) == ("v2", "watching"), name
            assert set(sum(recording[name], Counter())) <= {"ok", "abandoned"}, name
