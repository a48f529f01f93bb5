"""The real ingress in front of servers that speak only HTTPS, or only HTTP."""

import contextlib
import http.server
import ssl
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from manor.ingress.plan import IngressPlan
from manor.ingress.schemes import _TIMEOUT_S, SchemeDetector
from manor.ingress.tls_hops import SOCKET_PREFIX
from manor.ingress.upstreams import RETRY_WITHIN_S
from manor.model.ingress.routes import declared_routes
from tests.ingress.nginx import Ingress
from tests.waiting import wait_until

pytestmark = pytest.mark.system


class Handler(http.server.BaseHTTPRequestHandler):
    """Responds with the name that the client has sent in its handshake."""

    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(getattr(self.connection, "requested_name", "plain").encode())

    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(200)
        self.end_headers()
        self.wfile.write(body)


@contextlib.contextmanager
def listening(ingress, port, *, tls):
    """Yield a server that completes connections but reads nothing yet, as the relay of a pause does."""
    with ingress.network.call(http.server.HTTPServer, (ingress.address, port), Handler) as server:
        if tls:
            certificate = ingress.directory / "inner.crt"
            command = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=inner -keyout -"
            certificate.write_bytes(subprocess.check_output(command.split()))
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.minimum_version = ssl.TLSVersion.TLSv1_3
            context.load_cert_chain(certificate)
            context.sni_callback = lambda connection, name, _: setattr(connection, "requested_name", name)
            server.socket = context.wrap_socket(server.socket, server_side=True)
        yield server


@contextlib.contextmanager
def responding(server):
    threading.Thread(target=server.serve_forever, args=[0.05], daemon=True).start()
    try:
        yield
    finally:
        server.shutdown()


@contextlib.contextmanager
def serving(ingress, port, *, tls):
    with listening(ingress, port, tls=tls) as server, responding(server):
        yield


def serve_https(ingress, instances=(), **options):
    entry = {"domain": "shop.test", "port": 5001, "scheme": "https", **options}
    routes = declared_routes("shop/web", {"routes": [entry]})
    ingress.serve(routes, instance_addresses={"shop/web": [*instances, ingress.address]})
    wait_until(lambda: ingress.problems() == [], tolerate=OSError)


@pytest.mark.parametrize("sticky", [False, True])
def test_a_stated_scheme_serves_the_first_request(sticky):
    with Ingress() as ingress, serving(ingress, 5001, tls=True):
        serve_https(ingress, sticky=sticky)
        assert ingress.request("shop.test") == (200, "shop.test")


def test_a_request_waits_on_one_connection_for_as_long_as_a_pause_lasts():
    upload = "x" * 2**20
    with Ingress() as ingress, ThreadPoolExecutor() as visitors, listening(ingress, 5001, tls=True) as server:
        serve_https(ingress)
        response = visitors.submit(ingress.request, "shop.test", body=upload)
        with pytest.raises(TimeoutError):
            response.result(RETRY_WITHIN_S + 3)
        server.handle_request()
        assert response.result() == (200, upload)


def test_it_waits_neither_for_a_stopped_service_nor_beyond_the_routes_timeout():
    with Ingress() as ingress:
        serve_https(ingress, timeout=1)
        assert ingress.request("shop.test")[0] == 503
        with listening(ingress, 5001, tls=True):
            assert ingress.request("shop.test")[0] == 503


def test_it_leaves_a_dead_node_for_another_instance_and_sticks_to_that():
    dead = "127.0.0.3"
    rules = f"table ip test {{ chain input {{ type filter hook input priority 0; ip daddr {dead} drop; }}; }}"
    with Ingress() as ingress, serving(ingress, 5001, tls=True), ingress.network.socket() as visitor:
        ingress.network.call(subprocess.run, ["nft", rules], check=True)
        serve_https(ingress, [dead], sticky={"name": "instance"})
        visitor.connect(("127.0.0.1", 80))
        visitor.sendall(b"GET / HTTP/1.0\r\nHost: shop.test\r\nCookie: instance=0\r\n\r\n")
        response = visitor.recv(4096)
        assert response.startswith(b"HTTP/1.1 200")
        assert b"Set-Cookie: instance=1;" in response


def test_the_socket_of_a_killed_nginx_prevents_neither_a_start_nor_a_reload():
    with Ingress() as ingress, serving(ingress, 5001, tls=True):
        (ingress.directory / f"{SOCKET_PREFIX}{ingress.address}:5001").touch()
        serve_https(ingress)
        serve_https(ingress, domain="blog.test")
        wait_until(lambda: ingress.request("blog.test") == (200, "blog.test"), tolerate=OSError)


def test_a_port_is_detected_without_a_request_and_again_for_each_release():
    routes = declared_routes("shop/web", {"domains": ["shop.test:8443"]})
    with Ingress() as ingress:
        ingress.serve(routes, versions={"shop/web": "v1"})
        wait_until(lambda: ingress.problems() == [], tolerate=OSError)
        plan = IngressPlan(routes=routes, addresses={"shop/web": ingress.address})
        with serving(ingress, 8443, tls=True):
            wait_until(
                lambda: SchemeDetector(ingress.directory).complete(plan).routes[0].scheme == "https", tolerate=OSError
            )
            wait_until(lambda: ingress.request("shop.test") == (200, "shop.test"), tolerate=OSError)
        with serving(ingress, 8443, tls=False):
            ingress.serve(routes, versions={"shop/web": "v2"})
            wait_until(lambda: ingress.request("shop.test") == (200, "plain"), tolerate=OSError)


@pytest.mark.parametrize(("tls", "page"), [(True, "shop.test"), (False, "plain")])
def test_the_first_request_is_served_once_the_scheme_is_decided(tls, page):
    with Ingress() as ingress:
        ingress.serve(declared_routes("shop/web", {"domains": ["shop.test:5001"]}))
        wait_until(lambda: ingress.status().undecided_schemes == ["shop/web"], tolerate=OSError)
        with serving(ingress, 5001, tls=tls):
            wait_until(lambda: not ingress.status().undecided_schemes, tolerate=FileNotFoundError)
            assert ingress.request("shop.test") == (200, page)


def test_a_server_that_listens_before_it_responds_stays_undecided():
    with Ingress() as ingress, listening(ingress, 5001, tls=True) as server:
        ingress.serve(declared_routes("shop/web", {"domains": ["shop.test:5001"]}))
        wait_until(lambda: ingress.status().undecided_schemes == ["shop/web"], tolerate=OSError)
        time.sleep(_TIMEOUT_S + 2)  # its workers start
        assert ingress.status().undecided_schemes == ["shop/web"]
        with responding(server):
            wait_until(lambda: not ingress.status().undecided_schemes, tolerate=FileNotFoundError)
            assert ingress.request("shop.test") == (200, "shop.test")


def test_a_plain_server_gets_one_valid_request_and_a_later_change_to_https_is_detected(capfd):
    routes = declared_routes("shop/web", {"domains": ["shop.test:5001"]})
    with Ingress() as ingress:
        with serving(ingress, 5001, tls=False):
            ingress.serve(routes, versions={"shop/web": "v1"})
            wait_until(lambda: ingress.request("shop.test") == (200, "plain"), tolerate=OSError)
            wait_until(lambda: not ingress.status().undecided_schemes, tolerate=FileNotFoundError)
        log = capfd.readouterr().err
        assert log.count('"HEAD / HTTP/1.1"') == 1 and "code 400" not in log
        with serving(ingress, 5001, tls=True):
            ingress.serve(routes, versions={"shop/web": "v2"})
            wait_until(lambda: ingress.request("shop.test") == (200, "shop.test"), tolerate=OSError)
