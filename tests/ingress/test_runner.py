"""The ingress with a real nginx."""

import contextlib
import json
import shutil
import socket
import ssl
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry
from prometheus_client.multiprocess import MultiProcessCollector

from manor.host.lithos_files.ingress_ports import read_ingress_ports
from manor.ingress import nginx
from manor.ingress.runner import Nginx
from manor.model.ingress.maintenance import Maintenance
from manor.model.ingress.routes import declared_routes
from manor.model.ingress.status import options_digest, page_checksum, routes_digest
from tests.ingress.nginx import Ingress
from tests.lithos.machine import PATIENCE_S
from tests.waiting import wait_until

pytestmark = pytest.mark.system

SHOP = declared_routes("shop/web", {"domains": ["shop.test:8000", "*.shop.test:8000"]})


class Echo(BaseHTTPRequestHandler):
    def do_GET(self):
        if self.headers["Upgrade"] and self.headers["Connection"] == "upgrade":
            self.wfile.write(b"HTTP/1.1 101 OK\r\nUpgrade: websocket\r\nConnection: upgrade\r\n\r\n")
            self.wfile.write(self.rfile.readline())
            return
        if self.path == "/busy":
            self.wfile.write(b"HTTP/1.0 503 Busy\r\n\r\n")
            return
        if self.path.endswith("crash=1"):
            return
        size = len(self.rfile.read(int(self.headers["Content-Length"] or 0)))
        self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n" + json.dumps({**self.headers, "size": size}).encode())

    do_POST = do_GET


@pytest.fixture
def ingress():
    with Ingress() as ingress, ingress.network.call(ThreadingHTTPServer, ("127.0.0.2", 8000), Echo) as server:
        threading.Thread(target=server.serve_forever, args=[0.05]).start()
        try:
            ingress.serve(SHOP, versions={"shop/web": "v1"})
            wait_until(lambda: ingress.problems() is not None)
            assert ingress.problems() == []
            yield ingress
        finally:
            server.shutdown()


def test_http_defaults_and_metrics(ingress):
    forged = dict.fromkeys(["X-Forwarded-For", "X-Forwarded-Proto", "X-Forwarded-Host", "X-Forwarded-Ssl"], "forged")
    status, text = ingress.request("shop.test", body=b"x" * 3_000_000, headers=forged)
    assert status == 200 and "forged" not in text
    assert json.loads(text).items() >= {"size": 3_000_000, "Host": "shop.test", "X-Forwarded-For": "127.0.0.1"}.items()
    assert [ingress.request(host)[0] for host in ("a.shop.test", "a.shop.test", "other.test")] == [200, 200, 404]
    registry, labels = CollectorRegistry(), {"role": "shop", "daemon": "web", "version": "v1"}
    wait_until(lambda: any(path.stat().st_size for path in ingress.directory.glob("histogram*")), tolerate=OSError)
    MultiProcessCollector(registry, str(ingress.directory))
    wait_until(lambda: registry.get_sample_value("manor_ingress_request_duration_seconds_count", labels) == 3)
    assert registry.get_sample_value("manor_ingress_requests_total", labels | {"code": "200"}) == 3
    (ingress.directory / "plan.json").unlink()
    assert ingress.process.wait(PATIENCE_S) == 0 and ingress.request("shop.test")[0] == 0


def test_a_maintenance_page_is_reported_only_once_visitors_get_it(ingress):
    for page in ("back at 1", "back at 2", "back at 3"):
        ingress.serve(SHOP, maintenance={"shop": Maintenance(services=("*",), page=page)})
        wait_until(
            lambda page=page: ingress.status().pages == {"shop": page_checksum(page)}, tolerate=FileNotFoundError
        )
        assert ingress.request("shop.test") == (503, page)


def test_only_the_requests_that_the_ingress_fails_itself_are_counted(ingress):
    others = [
        route
        for name in ("down", "closed")
        for route in declared_routes(f"{name}/web", {"domains": [f"{name}.test:9"]})
    ]
    ingress.serve(SHOP + others, maintenance={"closed": Maintenance(services=("*",))})
    wait_until(lambda: ingress.status().pages, tolerate=FileNotFoundError)
    requests = [("shop", "/busy"), ("closed", "/"), ("shop", "/"), ("down", "/"), ("down", "/"), ("shop", "/?crash=1")]
    assert [ingress.request(f"{name}.test", path)[0] for name, path in requests] == [503, 503, 200, 503, 503, 502]
    expected = {"down/web": {"refused": 2}, "shop/web": {"closed": 1}}
    wait_until(
        lambda: ingress.status().failed_requests == expected, lambda: str(ingress.status()), tolerate=FileNotFoundError
    )


def test_new_routes_are_reported_only_once_nginx_serves_them(ingress):
    def serving():
        return json.loads((ingress.directory / "serving.json").read_text())

    routes = declared_routes("shop/web", {"domains": ["new.test:8000"]})
    ingress.serve(routes)
    wait_until(lambda: serving()["routes"] == routes_digest(routes))
    assert serving()["is_reloaded"]
    assert [ingress.request(host)[0] for host in ("new.test", "shop.test")] == [200, 404]

    guarded = declared_routes("shop/web", {"routes": [{"domain": "new.test", "port": 8000, "allow": ["192.0.2.7"]}]})
    ingress.serve(guarded)
    wait_until(lambda: serving()["options"] == options_digest(guarded))
    assert ingress.request("new.test")[0] == 403


def test_only_4xx_responses_are_refusals(ingress):
    assert ingress.request("shop.test")[0] == 200
    lines = [f"shop/web {status} 0.001\n" for status in (302, 400, 400, 404, 499, 500)]
    (ingress.directory / "requests").write_text("".join(lines))
    registry = CollectorRegistry()
    wait_until(lambda: any(path.stat().st_size for path in ingress.directory.glob("histogram*")), tolerate=OSError)
    MultiProcessCollector(registry, str(ingress.directory))
    labels = {"role": "shop", "daemon": "web"}
    wait_until(lambda: registry.get_sample_value("manor_ingress_refusals_total", labels) == 3, tolerate=OSError)


def test_a_repeated_failing_query_is_one_error_and_is_not_stored(ingress):
    assert [ingress.request("shop.test", path)[0] for path in ["/?crash=1", "/"] * 4] == [502, 200] * 4
    registry = CollectorRegistry()
    wait_until(lambda: any(path.stat().st_size for path in ingress.directory.glob("histogram*")), tolerate=OSError)
    MultiProcessCollector(registry, str(ingress.directory))

    def counted(outcome):
        labels = {"role": "shop", "daemon": "web", "outcome": outcome}
        return registry.get_sample_value("manor_ingress_outcomes_total", labels)

    wait_until(lambda: list(map(counted, ("ok", "error", "repeated"))) == [4, 1, 3])
    log = ingress.logs / "shop/web.log"
    wait_until(lambda: log.exists() and log.read_text().count("\n") == 8)
    assert "crash" not in log.read_text()


def test_a_certificate_enables_https_and_a_websocket_survives_the_reload(ingress):
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout - -subj /CN=shop.test"
    pem = subprocess.check_output(command.split(), text=True)
    tls = ssl.create_default_context(cadata=pem[pem.index("-----BEGIN CERT") :])
    assert "UNRECOGNIZED_NAME" in ingress.request("shop.test", tls=tls)[1]
    with ingress.network.socket() as websocket:
        websocket.connect(("127.0.0.1", 80))
        websocket.sendall(b"GET / HTTP/1.1\r\nHost: shop.test\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\r\n")
        assert websocket.recv(1000).startswith(b"HTTP/1.1 101")
        ingress.serve(SHOP, certificates={"shop.test": pem, "*.shop.test": "damaged"}, thumbprint="print")
        wait_until(lambda: '"X-Forwarded-Proto": "https"' in ingress.request("shop.test", tls=tls)[1])
        wait_until(lambda: ingress.request("shop.test", "/a?b") == (308, "https://shop.test/a?b"))
        wait_until(lambda: ingress.request("shop.test", "/.well-known/acme-challenge/token") == (200, "token.print"))
        websocket.sendall(b"still here\n")
        assert websocket.recv(100) == b"still here\n"
    assert "*.shop.test is unusable" in wait_until(ingress.problems)[0]


@pytest.mark.parametrize("cause", ["reload", "retired versions"])
def test_a_new_runner_adopts_nginx_with_its_connections_and_drops_old_series(ingress, cause):
    assert ingress.request("shop.test")[0] == 200
    old_series = wait_until(lambda: list(ingress.directory.glob("counter*")))[0]
    with ingress.network.socket() as connection:
        connection.connect(("127.0.0.1", 80))
        connection.sendall(b"GET / HTTP/1.1\r\n")
        if cause == "reload":
            ingress.start_runner(str(ingress.process.pid))
        else:
            ingress.serve(SHOP, versions={f"old/{n}": "v1" for n in range(40)}, certificates={"old.test": "damaged"})
            wait_until(ingress.problems)  # that plan was read
            ingress.serve(SHOP)
        ingress.process.wait(PATIENCE_S)
        ingress.serve(SHOP + declared_routes("blog/web", {"publish": ["81:8000"]}))
        wait_until(lambda: ingress.request("any", port=81)[0] == 200 and ingress.problems() == [])
        connection.sendall(b"Host: shop.test\r\n\r\n")
        assert connection.recv(1000).startswith(b"HTTP/1.1 200") and not old_series.exists()
    (ingress.directory / "plan.json").unlink()
    wait_until(lambda: not (ingress.directory / "nginx.pid").exists())


def test_published_ports_work_although_one_is_in_use(ingress):
    ports = declared_routes("blog/web", {"publish": ["80:8000", "127.0.0.1:81:8000", "82:8000", "53:5353/udp"]})
    with ingress.network.call(socket.create_server, ("", 82)):
        ingress.serve(SHOP + ports)
        assert "blog/web: cannot open port 82" in wait_until(ingress.problems)[0]
        status = json.loads((ingress.directory / "serving.json").read_text())
        assert status["routes"] == routes_digest(ports + SHOP)
        assert [fault["port"] for fault in status["faults"]] == ["82/tcp"]
        wait_until(lambda: ingress.request("other.test")[0] == ingress.request("any", port=81)[0] == 200)
        assert ingress.network.fetch("127.0.0.3", 81) == "refused"
        with ingress.network.socket(socket.SOCK_DGRAM) as server, ingress.network.socket(socket.SOCK_DGRAM) as client:
            server.bind(("127.0.0.2", 5353))
            client.sendto(b"ping", ("127.0.0.1", 53))
            server.sendto(*server.recvfrom(10))
            assert client.recv(10) == b"ping"
    wait_until(lambda: ingress.request("any", port=82)[0] == 200 and ingress.problems() == [])


def test_it_lists_only_the_public_ports_that_it_holds(ingress):
    published = ["25:2525", "53:53/udp", "127.0.0.1:8080:8000", "5432:5432"]
    with ingress.network.call(socket.create_server, ("", 5432)):
        ingress.serve([*SHOP, *declared_routes("shop/mail", {"publish": published})])
        wait_until(ingress.problems)
        ports = read_ingress_ports(ingress.directory / "ports.json")
    assert {(port.protocol, port.port): port.target for port in ports} == {
        ("tcp", 80): None,
        ("tcp", 443): None,
        ("tcp", 25): 2525,
        ("udp", 53): 53,
    }


def test_warnings_do_not_hide_why_nginx_rejects_a_configuration(tmp_path):
    warned = "types { text/a x; text/b x; }\n" * 5
    reason = Nginx(tmp_path)._rejection(f"events {{}} http {{ {warned} misspelt on; }}")
    assert reason.startswith('unknown directive "misspelt"')


def test_a_reload_gives_nginx_an_updated_library_and_closes_no_connection():
    with Ingress() as ingress:
        original = nginx.STREAM_MODULE
        library = Path(shutil.copy(original, ingress.directory))
        server = "http { access_log off; server { listen 80; return 404; } }"
        config = f"load_module {library}; pid nginx.pid; error_log stderr; events {{}} {server}"
        (ingress.directory / "nginx.conf").write_text(config)
        ingress.network.call(subprocess.check_call, Nginx(ingress.directory)._command("nginx.conf"))
        assert ingress.request("other.test")[0] == 404

        def reload():
            ingress.enter_context(contextlib.closing(Nginx(ingress.directory))).adopt()
            return int((ingress.directory / "nginx.pid").read_text())

        assert reload() == reload()
        library.unlink()
        shutil.copy(original, library)
        with ingress.network.socket() as connection:
            connection.connect(("127.0.0.1", 80))
            connection.sendall(b"GET / HTTP/1.1\r\n")
            assert ingress.request("other.test")[0] == 404
            assert f"{library}\n" in Path(f"/proc/{reload()}/maps").read_text()
            connection.sendall(b"Host: other.test\r\n\r\n")
            assert connection.recv(1000).startswith(b"HTTP/1.1 404")
