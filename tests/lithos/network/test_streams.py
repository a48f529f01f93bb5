"""What becomes of streams and long requests when an instance retires, with real nginx, containers and nftables."""

import contextlib
import http.client
import signal
import threading
import time
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from manor.host.kernel.process import boottime
from manor.host.lithos_files.state import Drain, RecordStore
from manor.lithos import policies
from manor.lithos.network.last_requests import LastRequests
from manor.lithos.network.streams import read_streams
from manor.model.ingress.routes import declared_routes
from tests.ingress.nginx import Ingress
from tests.lithos.machine import PATIENCE_S
from tests.lithos.network.lan import CONFIGS, Lan
from tests.waiting import wait_until

pytestmark = pytest.mark.system

SERVER = CONFIGS["server"] | {"networks": ["net"], "kill-timeout": 1}
# Like a server that waits for its streams, it stays after its stop signal.
MEMBERS = {"server": SERVER, "stubborn": SERVER | {"stop-signal": "WINCH", "kill-timeout": 600}}
SERVICE = {"listen": [80], "domains": ["shop.test:81"], "networks": ["net"]}
EVENTS = b"Content-Type: text/event-stream\r\n\r\n"
OK = b"HTTP/1.1 200 OK\r\n"
# By path: the writes of the head, and what follows ten times a second.
STREAMS = {
    "/events": ([OK + EVENTS], b"data: tick\n\n" * 100),
    "/silent-events": ([OK + EVENTS.lower()], b""),
    "/events-of-cgi": ([OK, EVENTS], b""),
    **{f"/long-head-{size}": ([OK + b"Policy: %s\r\n" % (b"x" * size) + EVENTS], b"") for size in range(1_255, 1_260)},
    "/websocket": ([b"HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: upgrade\r\n\r\n"], b""),
}
RESPONSES = {
    "/download": ([OK + b"\r\n" + EVENTS], b"x" * 1_000),
    "/trickle": ([OK + b"\r\n"], b"."),
    "/slow": ([], b""),
}


class Handler(BaseHTTPRequestHandler):
    """Responds until the server's `finish` is set."""

    disable_nagle_algorithm = True

    def do_GET(self):
        head, part = (STREAMS | RESPONSES)[self.path]
        with contextlib.suppress(OSError):
            for write in head:
                self.wfile.write(write)
            self.server.begun.append(self.path)
            while not self.server.finish.wait(0.1):
                self.wfile.write(part)
            self.wfile.write(b"the end" if head else OK + b"\r\nthe end")

    def do_POST(self):
        self.do_GET()


class Site:
    """`web` runs on one node, and the ingress on another. The test serves port 81 in the first instance."""

    def __init__(self, lan, config, max_wait_s=30):
        self.lan = lan
        self.node = lan.node("a", MEMBERS, **{"drain-delay": 1})
        front = lan.node("b")
        lan.schedule["roles"]["shop"] = {
            "services": {"web": SERVICE},
            "allowed_pauses": {"web": {"max_wait_s": max_wait_s}},
        }
        lan.place(self.node, "shop", web_1=config)
        lan.place(front, "shop", client="idle")
        lan.publish(wait=False)
        for node in (self.node, front):
            node.call(node.machine.start)
        old = self.node.container("shop/web_1.0")
        client = front.container("shop/client.0")
        lan.publish()
        self.record = self.node.machine.record("shop/web_1.0")
        self.files = self.node.machine.run_dir / "containers" / self.record.id
        self.visitors = lan.enter_context(ThreadPoolExecutor(20))
        self.server = lan.enter_context(old.call(ThreadingHTTPServer, ("", 81), Handler))
        self.server.begun = []
        self.server.finish = threading.Event()
        threading.Thread(target=self.server.serve_forever, args=[0.05]).start()
        lan.callback(self.server.shutdown)
        lan.callback(self.server.finish.set)
        self.ingress = lan.enter_context(Ingress(front, client.resolve("web")))
        self.ingress.serve(declared_routes("shop/web", SERVICE))
        wait_until(lambda: self.ingress.problems() == [])

    def visit(self, paths, method="GET"):
        """Begin a request for each path. Return the futures of all that they receive."""
        visits = [self.visitors.submit(self._receive, path, method) for path in paths]
        wait_until(lambda: set(paths) <= set(self.server.begun))
        return visits

    def _receive(self, path, method):
        upgrade = "Upgrade: websocket\r\nConnection: upgrade\r\n" if path == "/websocket" else ""
        request = f"{method} {path} HTTP/1.{int(bool(upgrade))}"
        received = b""
        with self.ingress.network.socket(timeout=2 * PATIENCE_S) as visitor, contextlib.suppress(ConnectionResetError):
            visitor.connect(("127.0.0.1", 80))
            visitor.sendall(f"{request}\r\nHost: shop.test\r\n{upgrade}\r\n".encode())
            while data := visitor.recv(65_536):
                if upgrade:
                    visitor.sendall(b"pong")  # the client has the last word, as in a request
                received += data
        return received

    def retire(self, *, overlap):
        if overlap:
            self._place(web_1="stubborn" if self.record.kill_timeout > 1 else "server", web_2="server")
            self.node.container("shop/web_2.0")
        self._place(**({"web_2": "server"} if overlap else {}))

    def _place(self, **entries):
        self.lan.place(self.node, "shop", **entries)
        self.lan.publish()
        self.node.machine.master.send_signal(signal.SIGHUP)

    def has_had_stop_signal(self):
        self.lan.publish(confirm=True)
        records = RecordStore(self.node.machine.run_dir / "containers").read_all()[0]
        return not any(record.id == self.record.id and record.term_sent_at is None for record in records)


@pytest.fixture
def lan(guest):
    with Lan(guest) as lan:
        yield lan


def test_streams_hold_up_neither_the_stop_signal_nor_the_server_in_a_pause(lan):
    site = Site(lan, "stubborn")
    visits = site.visit(STREAMS)
    wait_until(lambda: len(read_streams(site.files)) == len(STREAMS), lambda: str(read_streams(site.files)))
    site.node.machine.kill()
    site.node.call(site.node.machine.start)
    site.retire(overlap=False)
    wait_until(site.has_had_stop_signal, site.node.machine.describe)
    assert all(visit.result(PATIENCE_S).startswith((b"HTTP/1.1 200", b"HTTP/1.1 101")) for visit in visits)
    assert site.node.machine.states()["shop/web_1.0"] == "stopping", "it keeps its grace period"


def test_streams_run_to_their_end_in_an_overlap(lan):
    site = Site(lan, "stubborn")
    visits = site.visit(STREAMS)
    site.retire(overlap=True)
    wait_until(site.has_had_stop_signal, site.node.machine.describe)
    assert not wait(visits, timeout=3, return_when=FIRST_COMPLETED).done
    site.server.finish.set()
    assert all(visit.result(PATIENCE_S).endswith(b"the end") for visit in visits)


@pytest.mark.parametrize("overlap", [False, True])
def test_events_that_respond_to_a_post_are_a_request_like_any_other(lan, overlap):
    site = Site(lan, "server")
    visits = site.visit(["/events", "/events-of-cgi", "/long-head-1255"], "POST")
    site.visit(["/silent-events"])
    wait_until(lambda: read_streams(site.files))
    site.retire(overlap=overlap)
    assert not wait(visits, timeout=5, return_when=FIRST_COMPLETED).done
    assert not site.has_had_stop_signal()
    assert len(read_streams(site.files)) == 1
    site.server.finish.set()
    assert all(visit.result(PATIENCE_S).endswith(b"the end") for visit in visits)


@pytest.mark.parametrize("overlap", [False, True])
def test_requests_finish_that_take_longer_than_the_grace_period(lan, overlap):
    site = Site(lan, "server")
    visits = site.visit(RESPONSES)
    (stream,) = site.visit(["/events"])
    site.retire(overlap=overlap)
    until = time.monotonic() + 4
    wait_until(lambda: site.has_had_stop_signal() or time.monotonic() > until)
    assert not site.has_had_stop_signal()
    assert not stream.done()
    site.server.finish.set()
    assert all(visit.result(PATIENCE_S).endswith(b"the end") for visit in visits)
    wait_until(site.has_had_stop_signal, site.node.machine.describe)


def test_a_download_that_begins_during_the_drain_of_a_paused_service_finishes(lan):
    site = Site(lan, "server")

    def keeps_running_for(seconds):
        until = time.monotonic() + seconds
        wait_until(lambda: site.has_had_stop_signal() or time.monotonic() > until)
        return not site.has_had_stop_signal()

    with site.ingress.network.socket() as earlier:
        earlier.connect(("127.0.0.1", 80))
        earlier.sendall(b"GET /download HTTP/1.0\r\nHost: shop.test\r\n\r\n")
        wait_until(lambda: site.server.begun)
        site.server.begun.clear()
        site.retire(overlap=False)
        wait_until(lambda: site.node.machine.states()["shop/web_1.0"] == "stopping")
        assert keeps_running_for(2)
        (later,) = site.visit(["/download"])
        assert keeps_running_for(6)
    assert keeps_running_for(4)
    site.server.finish.set()
    assert later.result(PATIENCE_S).endswith(b"the end")
    wait_until(site.has_had_stop_signal, site.node.machine.describe)


def test_an_answer_that_begins_just_before_a_pause_has_its_time(lan):
    site = Site(lan, "server")
    with site.ingress.network.socket() as earlier:
        earlier.connect(("127.0.0.1", 80))
        earlier.sendall(b"GET /download HTTP/1.0\r\nHost: shop.test\r\n\r\n")
        wait_until(lambda: site.server.begun)
        site.retire(overlap=False)
        wait_until(lambda: site.node.machine.states()["shop/web_1.0"] == "stopping")
        until = time.monotonic() + 2
        wait_until(lambda: site.has_had_stop_signal() or time.monotonic() > until)
        (answer,) = site.visit(["/trickle"], "POST")
    records = RecordStore(site.node.machine.run_dir / "containers")
    wait_until(lambda: site.has_had_stop_signal() or any(record.closed_at for record in records.read_all()[0]))
    assert not wait([answer], timeout=5).done
    assert not site.has_had_stop_signal()
    site.server.finish.set()
    assert answer.result(PATIENCE_S).endswith(b"the end")


def test_after_its_time_a_download_goes_on_and_a_trickle_is_a_stream(lan, monkeypatch):
    monkeypatch.setattr(policies, "REQUESTS_WITHIN_S", 2.0)
    site = Site(lan, "server")
    download, trickle, slow = site.visit(RESPONSES)
    drain = Drain(since=boottime(), request_ports=(81,))
    last_requests = LastRequests(site.record, drain, site.files)
    wait_until(lambda: len(last_requests.survey((), overlaps=True)[1]) == 1)
    assert last_requests.end_streams() == 1
    assert trickle.result(PATIENCE_S).endswith(b".")
    site.server.finish.set()
    assert all(visit.result(PATIENCE_S).endswith(b"the end") for visit in (download, slow))


def test_the_ingress_counts_a_request_that_has_waited_in_vain(lan):
    site = Site(lan, "server", max_wait_s=4)
    site.retire(overlap=False)
    wait_until(lambda: site.has_had_stop_signal() and "shop/web_1.0" not in site.node.machine.states())
    lan.publish()
    assert site.ingress.request("shop.test")[0] == http.client.SERVICE_UNAVAILABLE
    wait_until(
        lambda: site.ingress.status().failed_requests == {"shop/web": {"expired": 1}}, tolerate=FileNotFoundError
    )
