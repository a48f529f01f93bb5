"""Scraping, StatsD and remote write."""

from __future__ import annotations

import asyncio
import json
import socket
import ssl
import struct
import subprocess
import threading
import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import aiohttp
import cramjam
import numpy as np
import pytest

from manor.cantal.integrations import remote_write
from manor.cantal.integrations.remote_write import snappy
from manor.cantal.integrations.runner import Integrations
from manor.cantal.integrations.scrape import ScrapeConfig
from manor.cantal.integrations.scrape import Target as Scraped
from manor.cantal.integrations.statsd import Statsd, StatsdConfig
from manor.cantal.sources.readers import Tick
from manor.cantal.store.series import Columns, SeriesTable, labels_of
from tests.cantal.agent_runner import AGENT, WITH_CONTAINERS, Agent, running
from tests.cantal.fanout.cluster_of_stores import filled
from tests.ports import free_port
from tests.waiting import wait_until

pytestmark = pytest.mark.system

METRICS = b"""# HELP jobs_total Jobs.
# TYPE jobs_total counter
jobs_total{queue="mail",instance="x"} 7
# TYPE depth gauge
depth 2.5
"""


class Target(ThreadingHTTPServer):
    """Speaks Prometheus's text, and takes remote writes as told."""

    def __init__(self, tls: ssl.SSLContext | None = None) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        if tls is not None:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.text = METRICS
        self.status = 200
        self.statuses: list[int] = []  # of the next writes
        self.more: dict[str, str] = {}  # headers of all answers
        self.written: list[bytes] = []
        threading.Thread(target=self.serve_forever, daemon=True).start()


class _Handler(BaseHTTPRequestHandler):
    server: Target

    def do_GET(self) -> None:
        self._answer(self.server.status, self.server.text)

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        status = self.server.statuses.pop(0) if self.server.statuses else 204
        if status < 300:
            self.server.written.append(body)
        self._answer(status, b"not now" if status >= 300 else b"")

    def _answer(self, status: int, body: bytes) -> None:
        self.send_response(status)
        for name, text in {"Content-Length": str(len(body)), **self.server.more}.items():
            self.send_header(name, text)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def target() -> Iterator[Target]:
    server = Target()
    yield server
    server.shutdown()
    server.server_close()


def configured(directory: Path, *flags: str, **files: str) -> Agent:
    agent = Agent(directory, 1, WITH_CONTAINERS, *flags)
    for name, text in files.items():
        (directory / "config" / f"{name.replace('__', '.').replace('_', '-')}.yaml").write_text(text)
    return agent


def test_a_scraped_target_is_there_while_it_answers(tmp_path: Path, target: Target) -> None:
    port = target.server_address[1]
    text = f"targets: ['http://127.0.0.1:{port}/metrics']\ninterval: 2s\ntimeout: 1900ms\nlabels: {{site: a}}\n"
    agent = configured(tmp_path, queue__scrape=text)
    with running(agent):
        labels = f"instance=node-1,site=a,target=127.0.0.1:{port}"
        wait_until(lambda: agent.values('up{job="queue"}') == {labels: 1.0}, tolerate=OSError)
        labels = f"exported_instance=x,instance=node-1,queue=mail,site=a,target=127.0.0.1:{port}"
        wait_until(lambda: agent.values("jobs_total") == {labels: 7.0}, tolerate=OSError)
        assert agent.prometheus("metadata", metric="jobs_total")["jobs_total"][0]["help"] == "Jobs."
        target.text = b"no metrics at all {"
        wait_until(
            lambda: "text format" in (agent.get("/v1/status")["scrapes"][0]["last_error"] or ""), tolerate=OSError
        )
        wait_until(lambda: agent.values("jobs_total") == {}, tolerate=OSError)
        wait_until(lambda: list(agent.values('up{job="queue"}').values()) == [0.0], tolerate=OSError)


def test_a_bad_file_beside_a_good_one(tmp_path: Path, target: Target) -> None:
    good = f"targets: ['http://127.0.0.1:{target.server_address[1]}/metrics']\ninterval: 2s\ntimeout: 1900ms\n"
    agent = configured(tmp_path, good__scrape=good, bad__scrape="targets: ['http://a/']\ninterval: 0\n")
    expected = f"{tmp_path}/config/bad.scrape.yaml:2:11: 0 is below the minimum 0.2 (in `interval`)"
    with running(agent):
        assert agent.get("/v1/status")["config_errors"] == [expected]
        wait_until(lambda: agent.values("depth"), tolerate=OSError)
    command = [AGENT, "--check-config", "--config-dir", f"{tmp_path}/config"]
    checked = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (checked.returncode, checked.stdout) == (1, expected + "\n")


def test_statsd_packets_become_series(tmp_path: Path) -> None:
    port = free_port()
    agent = configured(tmp_path, gunicorn__statsd=f"port: {port}\n")
    with running(agent), socket.socket(type=socket.SOCK_DGRAM) as sender:
        packet = b"gunicorn.requests:1|c|@0.5\ngunicorn.workers:3|g|#site:a\ngunicorn.workers:-1|g|#site:a\nnonsense\n"
        sender.sendto(packet + b"gunicorn.request.duration:120:30|ms", ("127.0.0.1", port))
        wait_until(lambda: agent.values("gunicorn_requests") == {"instance=node-1": 2.0}, tolerate=OSError)
        assert agent.values("gunicorn_workers") == {"instance=node-1,site=a": 2.0}
        assert agent.values('gunicorn_request_duration_bucket{le="0.05"}') == {"instance=node-1,le=0.05": 1.0}
        assert agent.values("gunicorn_request_duration_sum") == {"instance=node-1": pytest.approx(0.15)}
        wait_until(lambda: agent.values("cantal_statsd_bad_lines_total") == {"instance=node-1": 1.0}, tolerate=OSError)


@pytest.mark.parametrize(
    "line", ["", "a", "a:1", "a:x|c", "a:1|z", "a:nan|g", "a:inf|c", "a:1|c|@0", "a:1|c|@2", ":1|c", "a:1|c|junk"]
)
def test_bad_lines_of_statsd(line: str) -> None:
    with pytest.raises(ValueError):
        Statsd("x", StatsdConfig()).take(line, 0.0)


def test_a_changed_file_of_statsd_takes_its_port_over() -> None:
    async def changed() -> dict[Any, Any]:
        port, exchange = free_port(), Integrations(filled([], np.zeros((0, 0)), []), 2000)
        try:
            for expire in (60.0, 600.0):
                exchange.use({"a.statsd.yaml": StatsdConfig(port=port, expire=expire)})
                await asyncio.sleep(0)  # so that it listens
                (statsd,) = exchange._working["a.statsd.yaml"].parts
            assert isinstance(statsd, Statsd)
            with socket.socket(type=socket.SOCK_DGRAM) as sender:
                async with asyncio.timeout(60):
                    while not statsd._metrics:
                        sender.sendto(b"a:1|c", ("127.0.0.1", port))
                        await asyncio.sleep(0.05)
            return statsd._metrics
        finally:
            await exchange.close()

    assert asyncio.run(changed())


@pytest.mark.parametrize(("location", "token"), [("http://[::1/", b"a"), ("/", b"\xff"), ("/", b"a\nb")])
def test_what_no_address_or_no_secret_is_fails_one_fetch(
    tmp_path: Path, target: Target, location: str, token: bytes
) -> None:
    (tmp_path / "token").write_bytes(token)
    target.more, url = {"Location": location}, f"http://127.0.0.1:{target.server_address[1]}/metrics"
    target.status = 302
    config = ScrapeConfig(targets=(url,), timeout=9.0, bearer_token_file=str(tmp_path / "token"))
    scraped = Scraped("a", config, url, 2000)

    async def fetch() -> None:
        async with aiohttp.ClientSession() as session:
            await scraped.fetch(session)

    asyncio.run(fetch())
    assert scraped.last_error


@pytest.mark.parametrize("after", ["\xc2\xb2", "9" * 400])
def test_a_receiver_cannot_have_us_wait_for_ever(monkeypatch: pytest.MonkeyPatch, target: Target, after: str) -> None:
    monkeypatch.setattr(remote_write, "TOLD_S_MAX", 0.0)
    target.statuses, target.more = [503], {"Retry-After": after}
    goes_on(target, moved_ms=0)


def test_a_receiver_gets_what_is_new_also_after_the_clock_was_set_back(target: Target) -> None:
    goes_on(target, moved_ms=-86_400_000)


def goes_on(target: Target, moved_ms: int) -> None:
    """Samples that come after a step of the clock reach the receiver."""
    begin = int(time.time()) // 2 * 2000
    store = filled([labels_of("x")], np.ones((1, 3)), [begin, begin + 2000, begin + 4000])
    url = f"http://127.0.0.1:{target.server_address[1]}/"
    write = remote_write.RemoteWrite("a", remote_write.RemoteWriteConfig(url=url, interval=2.0), store)
    store.shift(moved_ms)
    for _ in range(2):
        store.append(store.newest_tick + 2000, Columns([labels_of("x")]).ids(store.table), np.ones(1))

    async def run() -> None:
        async with aiohttp.ClientSession() as session:
            running = asyncio.create_task(write.run(session))
            async with asyncio.timeout(60):
                while len(target.written) < 2:
                    assert not running.done()
                    await asyncio.sleep(0.05)
            running.cancel()

    asyncio.run(run())


def read_varint(data: bytes, at: int) -> tuple[int, int]:
    number = shift = 0
    while True:
        byte = data[at]
        number, shift, at = number | (byte & 127) << shift, shift + 7, at + 1
        if byte < 128:
            return number, at


def fields(data: bytes) -> Iterator[tuple[int, bytes | int]]:
    """Fields of a protobuf message."""
    at = 0
    while at < len(data):
        tag, at = read_varint(data, at)
        if tag & 7 == 2:
            size, at = read_varint(data, at)
            yield tag >> 3, data[at : at + size]
            at += size
        elif tag & 7 == 1:
            yield tag >> 3, data[at : at + 8]
            at += 8
        else:
            number, at = read_varint(data, at)
            yield tag >> 3, number


def unsnapped(data: bytes) -> bytes:
    return bytes(cramjam.snappy.decompress_raw(data))


def written(target: Target) -> list[tuple[dict[str, str], int, float]]:
    found = []
    for body in target.written:
        for _, series in fields(unsnapped(body)):
            assert isinstance(series, bytes)
            parts = list(fields(series))
            labels = [dict(fields(part)) for number, part in parts if number == 1]  # type: ignore[arg-type]
            sample = dict(fields(next(part for number, part in parts if number == 2)))  # type: ignore[arg-type]
            names = {one[1].decode(): one[2].decode() for one in labels}  # type: ignore[union-attr]
            found.append((names, int(sample[2]), struct.unpack("<d", sample[1])[0]))  # type: ignore[arg-type]
    return found


def test_a_receiver_that_fails_at_first_gets_everything_once_and_in_order(tmp_path: Path, target: Target) -> None:
    target.statuses = [503, 503, 503, 204, 204, 400]
    text = (
        f"url: http://127.0.0.1:{target.server_address[1]}/write\ninterval: 200ms\n"
        "select: ['cantal_scan_duration_seconds']\nexternal-labels: {site: a}\n"
    )
    agent = configured(tmp_path, "--interval", "200", far__remote_write=text)
    with running(agent):
        wait_until(lambda: len(target.written) > 20)
        counted = 'cantal_remote_write_samples_total{result="dropped"}'
        wait_until(lambda: agent.values(counted) == {"file=far,instance=node-1,result=dropped": 1.0}, tolerate=OSError)
        stored = agent.prometheus("query", query="cantal_scan_duration_seconds[5m]")["result"][0]["values"]
    samples = written(target)
    assert all(
        labels["__name__"] == "cantal_scan_duration_seconds" and labels["site"] == "a" for labels, _, _ in samples
    )
    times = [time for _, time, _ in samples]
    assert times == sorted(set(times))
    measured = {round(at * 1000) // 200: round(at * 1000) for at, _ in stored}.values()  # the last of each interval
    assert len({at for at in measured if times[0] <= at <= times[-1]} - set(times)) == 1  # the dropped one


def test_a_receiver_gets_all_but_single_processes_if_nothing_else_is_said(tmp_path: Path, target: Target) -> None:
    text = f"url: http://127.0.0.1:{target.server_address[1]}/write\ninterval: 1s\n"
    agent = configured(tmp_path, far__remote_write=text)
    with running(agent):
        expected = {"node_load1", "container_processes", "cantal_series"}
        wait_until(lambda: expected <= {labels["__name__"] for labels, _, _ in written(target)}, tolerate=OSError)
    assert "process_threads" not in {labels["__name__"] for labels, _, _ in written(target)}


def test_snappy_compresses() -> None:
    data = json.dumps(list(range(50_000))).encode()
    assert unsnapped(snappy(data)) == data
    assert len(snappy(data)) < 0.8 * len(data)


@pytest.mark.parametrize("status", [301, 302, 303, 307, 308])
def test_a_redirect_never_loses_samples(monkeypatch, target, status):
    monkeypatch.setattr(remote_write, "AGAIN_S", (0.01, 0.01))
    target.statuses, target.more = [status], {"Location": "/elsewhere"}
    goes_on(target, moved_ms=0)


@pytest.mark.parametrize(
    ("header", "seconds"),
    [("7", 7), ("Sun, 09 Sep 2001 01:47:10 GMT", 30), ("Sun, 09 Sep 2001 01:00:00 GMT", 0), ("soon", 0), ("9999", 600)],
)
def test_retry_after(header, seconds):
    assert remote_write.retry_after_s(header, now=1e9) == seconds


@pytest.mark.parametrize("fields", ["|c:ci-abc|#a:b", "|#a:b|T1656581400", "|#a:b|e:it-false,cn-x|card:low"])
def test_dogstatsd_fields_and_the_last_bucket(fields):
    statsd, tick = Statsd("x", StatsdConfig()), Tick(SeriesTable(100), 1, 0)
    statsd.datagram_received(f"t:99|h{fields}\n_sc|db|0\n".encode(), None)
    statsd.inbox.scan(tick)
    ids, values = tick.found()
    assert dict(zip(tick.table.labels(ids), values, strict=True))[labels_of("t_bucket", a="b", job="x", le="+Inf")] == 1
    assert statsd.bad_lines == 0


@pytest.mark.system
def test_https_targets_are_verified_against_the_system_certificates(tmp_path, monkeypatch):
    pem, key = tmp_path / "cert.pem", tmp_path / "key.pem"
    request = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=test -addext subjectAltName=IP:127.0.0.1"
    subprocess.run([*request.split(), "-out", pem, "-keyout", key], check=True, capture_output=True)
    monkeypatch.setenv("SSL_CERT_FILE", str(pem))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pem, key)
    with Target(context) as server:
        urls = [f"https://{host}:{server.server_address[1]}/" for host in ("127.0.0.1", "localhost")]
        agent = configured(tmp_path, a__scrape=f"targets: {urls}\ninterval: 2s\ntimeout: 1900ms\n")
        with running(agent):
            wait_until(lambda: len(agent.values("depth")) == 1, tolerate=OSError)
            wait_until(lambda: agent.prometheus("targets")["activeTargets"][2]["health"] == "down", tolerate=OSError)
        server.shutdown()
