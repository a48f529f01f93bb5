"""Sticky sessions: the positions that the leader gives out, and the real nginx in front of some instances."""

import contextlib
import http.client
import http.server
import threading
from collections import Counter

import pytest

from manor.model.ingress.routes import declared_routes
from manor.model.ingress.status import IngressStatus, balancing_digest, has_applied, options_digest, routes_digest
from manor.verwalter.scheduler.instance_ips import POSITIONS_MAX, assign_positions
from tests.ingress.nginx import Ingress
from tests.lithos.machine import PATIENCE_S
from tests.waiting import wait_until

SERVICE_IP = "127.0.0.2"
INSTANCE_IPS = [f"127.0.1.{position + 1}" for position in range(8)]


def routes(*entries):
    return declared_routes("shop/web", {"routes": [{"domain": "shop.test", "port": 8000} | entry for entry in entries]})


def test_an_instance_keeps_its_position_while_others_come_and_go():
    first = assign_positions(["a", "b", "c"], [])
    assert first == ["a", "b", "c", None]
    assert assign_positions(["d", "c", "b"], first) == ["d", "b", "c", None]
    assert assign_positions(list("edcba"), first) == [*"abced", None, None, None]
    assert assign_positions(["b"], [*"abced", None, None, None]) == [None, "b", *[None] * 6], (
        "an update needs no reload"
    )
    many = assign_positions([str(number) for number in range(200)], [])
    assert len(many) == POSITIONS_MAX
    assert assign_positions(["0"], many) == ["0", *[None] * 7]


def test_older_clients_compute_the_same_digests_and_newer_ones_see_the_change():
    plain, sticky = routes({}), routes({"sticky": True})
    status = IngressStatus(routes=routes_digest(sticky), options=options_digest(sticky))
    assert has_applied(status, plain)
    status = IngressStatus(routes=status.routes, options=status.options, balancing=balancing_digest(plain))
    assert not has_applied(status, sticky)


@pytest.mark.parametrize("option", ["name", "path", "domain"])
@pytest.mark.parametrize("text", ['/a"', "/$host", "/a;b", "/a b", "a\n", ""])
def test_a_cookie_cannot_add_to_the_configuration(option, text):
    with pytest.raises(ValueError, match="invalid cookie"):
        routes({"sticky": {option: text}})


class Instance(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        size = len(self.rfile.read(int(self.headers["Content-Length"])))
        self.send_response(200)
        self.send_header("Set-Cookie", "own=1")
        self.end_headers()
        self.wfile.write(f"{self.server.server_address[0]} {self.path} {size}".encode())

    def log_message(self, *_):
        pass


class Site:
    """An address without a server refuses connections, as a free virtual IP does."""

    def __init__(self, ingress):
        self.ingress = ingress
        self.servers = {}

    def start(self, address):
        server = self.servers[address] = self.ingress.network.call(http.server.HTTPServer, (address, 8000), Instance)
        threading.Thread(target=server.serve_forever, args=[0.05], daemon=True).start()
        self.ingress.callback(self.stop, address)

    def stop(self, address):
        if server := self.servers.pop(address, None):
            server.shutdown()
            server.server_close()

    def post(self, cookie="", path="/a%2Fb?c", seen_as="/a%2Fb?c", size=1):
        """Return the address that served the request, and the sticky cookie if one was set."""
        with contextlib.closing(http.client.HTTPConnection("shop.test", timeout=PATIENCE_S)) as connection:
            connection.sock = self.ingress.network.socket()
            connection.sock.connect(("127.0.0.1", 80))
            connection.request("POST", path, b"x" * size, {"Cookie": f"own=1; {cookie.partition(';')[0]}; z=2"})
            response = connection.getresponse()
            address, *request = response.read().decode().split()
            own, *sticky = response.headers.get_all("Set-Cookie")
        assert (own, request) == ("own=1", [seen_as, str(size)])
        return address, "".join(sticky)


@pytest.mark.system
def test_a_client_stays_on_its_instance_and_moves_once_if_that_fails():
    with Ingress() as ingress:
        site = Site(ingress)
        running = [INSTANCE_IPS[position] for position in (0, 1, 5)]
        for address in (SERVICE_IP, *running):
            site.start(address)
        named = {"name": "my.server", "same-site": "none", "max-age": 60, "http-only": False}
        entries = routes({"sticky": True}, {"path": "/api", "strip-path": True, "sticky": named})
        ingress.serve(entries, instance_addresses={"shop/web": INSTANCE_IPS})
        assert wait_until(lambda: ingress.problems() is not None and [ingress.problems()]) == [[]]

        first_requests = [site.post() for _ in range(60)]
        counts = Counter(address for address, _ in first_requests)
        assert sorted(counts) == running
        assert min(counts.values()) >= 10
        cookies = dict(first_requests)
        assert cookies[running[2]].endswith("=5; Path=/; HttpOnly")
        for address, cookie in cookies.items():
            assert {site.post(cookie) for _ in range(10)} == {(address, "")}
        for value in ("99", "127.0.0.2", "", "01"):
            assert site.post(f"{cookies[running[0]].partition('=')[0]}={value}")[1] in cookies.values()

        assert site.post("my.server=5", "/api/b?c", "/b?c") == (running[2], "")
        assert site.post("myxserver=5", "/api", "/")[1].endswith("; Path=/; Max-Age=60; SameSite=None; Secure")

        site.stop(running[0])
        moved = dict(site.post(cookies[running[0]], size=300_000) for _ in range(20))
        assert moved == {address: cookies[address] for address in running[1:]}
        site.start(INSTANCE_IPS[2])
        assert {site.post(cookies[running[1]]) for _ in range(10)} == {(running[1], "")}

        for address in INSTANCE_IPS:
            site.stop(address)
        assert site.post(cookies[running[1]]) == site.post() == (SERVICE_IP, "")
        site.stop(SERVICE_IP)
        assert ingress.request("shop.test")[0] == 503
