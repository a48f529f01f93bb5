"""Large request bodies pass through the real nginx and the upload relay, and so do the responses that refuse them."""

import contextlib
import hashlib
import http.client
import os
import random
import signal
import socket
import subprocess
import sys
from collections import Counter

import pytest

from tests.ingress.nginx import Ingress
from tests.ingress.test_locations import routes
from tests.lithos.machine import PATIENCE_S
from tests.waiting import wait_until

pytestmark = pytest.mark.system

# It closes each connection right after its response, whatever is unread.
APPLICATION = """
import hashlib, http.server, select, ssl, sys, threading
ended = []
class Handler(http.server.BaseHTTPRequestHandler):
    # Otherwise the response may wait behind TLS's session tickets, and closing discards it unsent.
    disable_nagle_algorithm = True
    def do_POST(self):
        status, text = 413, "too large"
        if self.path in ("/progress", "/echo"):
            self.wfile.write(b"HTTP/1.1 200 OK\\r\\n\\r\\n")
            digest = hashlib.sha256()
            for part in self.parts():
                digest.update(part)
                self.wfile.write(b"." * len(part) if self.path == "/echo" else b".")
            return self.wfile.write(digest.hexdigest().encode())
        if self.path.startswith("/stall"):
            closing = select.poll()
            closing.register(self.connection, select.POLLRDHUP)
            self.wfile.write(b"HTTP/1.1 %s X\\r\\nContent-Length: 0\\r\\n\\r\\n" % self.path[-3:].encode())
            return ended.append(closing.poll())
        if self.path != "/refuse":
            body = self.rfile.read(int(self.headers["Content-Length"] or 0))
            names = [name for name in self.headers if name.lower().startswith(("manor", "connection"))]
            status, text = 200, f"{self.path} {hashlib.sha256(body).hexdigest()} {names}"
        self.wfile.write(f"HTTP/1.1 {status} X\\r\\nContent-Length: {len(text)}\\r\\n\\r\\n{text}".encode())
        self.rfile.close()
        self.connection.close()
    do_GET = do_POST
    def parts(self):
        left = int(self.headers["Content-Length"] or 0)
        while left and (part := self.rfile.read(min(left, 65536))):
            left -= len(part)
            yield part
        while self.headers["Transfer-Encoding"] and (size := int(self.rfile.readline(), 16)):
            yield self.rfile.read(size + 2)[:-2]
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain(sys.argv[1])
context.sni_callback = lambda connection, name, _: None if name == "shop.test" else ssl.ALERT_DESCRIPTION_ACCESS_DENIED
for address in ("127.0.1.1", "127.0.1.3", "127.0.0.2"):
    for port in (8443, 8000):
        server = http.server.ThreadingHTTPServer((address, port), Handler)
        if port == 8443:
            server.socket = context.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever).start()
threading.Event().wait()
"""
BODY = random.Random(1).randbytes(5_000_000)
DIGEST = hashlib.sha256(BODY).hexdigest()
STICKY = {"sticky": {"name": "instance"}}
TLS = {"port": 8443, "scheme": "https"}
KINDS = {"/sticky": STICKY, "/tls": TLS, "/both": STICKY | TLS}


@pytest.fixture(scope="module")
def ingress(tmp_path_factory):
    certificate = tmp_path_factory.mktemp("tls") / "inner.crt"
    command = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=inner -keyout -"
    certificate.write_bytes(subprocess.check_output(command.split()))
    others = ({"path": path, "strip-path": True, **options} for path, options in KINDS.items())
    with Ingress() as ingress:
        ingress.spawn(sys.executable, "-c", APPLICATION, certificate, stderr=subprocess.DEVNULL)
        entries = routes("shop/web", {}, {"path": "/v2", "strip-path": True}, {"path": "/down", "port": 8001}, *others)
        ingress.serve(entries, instance_addresses={"shop/web": ["127.0.1.1", "127.0.1.2", "127.0.1.3"]})
        wait_until(lambda: ingress.request("shop.test")[0] == 200)
        yield ingress


@pytest.mark.parametrize("headers", [{}, {"Transfer-Encoding": "chunked"}])
@pytest.mark.parametrize("kind", ["", *KINDS])
def test_a_refusal_reaches_the_client(ingress, kind, headers):
    body = b"%x\r\n%s\r\n0\r\n\r\n" % (len(BODY), BODY) if headers else BODY
    results = Counter(ingress.request("shop.test", f"{kind}/refuse", body=body, headers=headers) for _ in range(30))
    assert results == {(413, "too large"): 30}


def test_an_upload_arrives_whole_and_a_client_cannot_choose_its_target(ingress):
    headers = {"Manor-Target": "127.0.0.2:8001 1"}
    assert ingress.request("shop.test", "/a?b", body=BODY, headers=headers) == (200, f"/a?b {DIGEST} []")
    assert ingress.request("shop.test", "/v2/a", body=BODY) == (200, f"/a {DIGEST} []")
    assert ingress.request("shop.test", "/a", body=b"small", headers=headers)[1].endswith(" []")


@pytest.mark.parametrize("kind", KINDS)
def test_an_upload_arrives_whole_on_every_kind_of_route(ingress, kind):
    assert ingress.request("shop.test", f"{kind}/a?b", body=BODY) == (200, f"/a?b {DIGEST} []")
    status, text = ingress.request("shop.test", f"{kind}/echo", body=BODY)
    assert (status, text.lstrip(".")) == (200, DIGEST)


def new_position(ingress, kind, position):
    """Return the position to which the response to an upload moves a sticky session, if it does."""
    with contextlib.closing(http.client.HTTPConnection("shop.test", timeout=PATIENCE_S)) as connection:
        connection.sock = ingress.network.socket()
        connection.sock.connect(("127.0.0.1", 80))
        connection.request("POST", f"{kind}/a", BODY[:100_000], {"Cookie": f"instance={position}"})
        response = connection.getresponse()
    assert (response.status, response.getheader("Manor-Instance")) == (200, None)
    return response.getheader("Set-Cookie", "").removeprefix("instance=")[:1]


@pytest.mark.parametrize("kind", ["/sticky", "/both"])
def test_an_upload_stays_on_its_instance_or_gets_a_running_one(ingress, kind):
    assert {new_position(ingress, kind, position) for position in "02" * 10} == {""}
    for position in ("1", ""):
        assert {new_position(ingress, kind, position) for _ in range(30)} == {"0", "2"}


def test_an_upload_to_a_service_without_instances_gets_the_usual_page(ingress):
    assert ingress.request("shop.test", "/down", body=BODY) == ingress.request("shop.test", "/down")


@pytest.mark.parametrize("headers", [{}, {"Transfer-Encoding": "chunked"}])
@pytest.mark.parametrize(("path", "body"), [("/progress", BODY * 4), ("/echo", BODY)], ids=["progress", "echo"])
def test_an_upload_arrives_whole_after_its_response_has_started(ingress, path, body, headers):
    sent = b"%x\r\n%s\r\n0\r\n\r\n" % (len(body), body) if headers else body
    status, text = ingress.request("shop.test", path, body=sent, headers=headers)
    assert (status, text.lstrip(".")) == (200, hashlib.sha256(body).hexdigest())


@pytest.mark.parametrize("status", [401, 200])
def test_a_server_that_never_reads_the_body_does_not_hold_the_connection(ingress, status):
    def connections():
        command = ["ss", "-Htn", "state", "established", "dst", "127.0.0.2:8000"]
        return ingress.network.call(subprocess.check_output, command)

    assert ingress.request("shop.test", f"/stall/{status}", body=BODY * 4)[0] == status
    wait_until(lambda: not connections())


def test_an_upload_outlives_the_runner(ingress):
    with ingress.network.socket() as client:
        client.settimeout(PATIENCE_S)
        client.connect(("127.0.0.1", 80))
        client.sendall(b"POST / HTTP/1.0\r\nHost: shop.test\r\nContent-Length: 5000000\r\n\r\n" + BODY[:-1])
        ingress.request("shop.test", body=BODY)
        ingress.process.kill()
        ingress.process.wait()
        ingress.callback(os.kill, int((ingress.directory / "nginx.pid").read_text()), signal.SIGTERM)
        client.sendall(BODY[-1:])
        assert DIGEST.encode() in client.recv(2**16, socket.MSG_WAITALL)
    (ingress.directory / "uploads").unlink()
    assert DIGEST in ingress.request("shop.test", body=BODY)[1], "nginx then connects by itself"
    for kind in KINDS:
        assert DIGEST in ingress.request("shop.test", f"{kind}/a", body=BODY)[1]
    assert new_position(ingress, "/sticky", 2) == new_position(ingress, "/both", 2) == ""
