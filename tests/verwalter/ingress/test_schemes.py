"""The real ingress in front of servers that speak only HTTPS, or only HTTP."""

import contextlib
import http.server
import ssl
import subprocess
import threading

import pytest

from manor.model.ingress.routes import declared_routes
from manor.verwalter.ingress.plan import IngressPlan
from manor.verwalter.ingress.schemes import SchemeDetector
from tests.verwalter.ingress.nginx import Ingress
from tests.waiting import wait_until

pytestmark = pytest.mark.system


class Handler(http.server.BaseHTTPRequestHandler):
    """Responds with the name that the client has sent in its handshake."""

    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(getattr(self.connection, "requested_name", "plain").encode())


@contextlib.contextmanager
def serving(ingress, port, *, tls):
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
        threading.Thread(target=server.serve_forever, args=[0.05], daemon=True).start()
        try:
            yield
        finally:
            server.shutdown()


@pytest.mark.parametrize("sticky", [False, True])
def test_a_stated_scheme_serves_the_first_request(sticky):
    entry = {"domain": "shop.test", "port": 5001, "scheme": "https", "sticky": sticky}
    with Ingress() as ingress, serving(ingress, 5001, tls=True):
        routes = declared_routes("shop/web", {"routes": [entry]})
        ingress.serve(routes, instance_addresses={"shop/web": [ingress.address]})
        wait_until(lambda: ingress.problems() == [])
        assert ingress.request("shop.test") == (200, "shop.test")


def test_a_customary_port_is_detected_without_a_request_and_again_for_each_release():
    routes = declared_routes("shop/web", {"domains": ["shop.test:8443"]})
    with Ingress() as ingress:
        ingress.serve(routes, versions={"shop/web": "v1"})
        wait_until(lambda: ingress.problems() == [])
        plan = IngressPlan(routes=routes, addresses={"shop/web": ingress.address})
        with serving(ingress, 8443, tls=True):
            wait_until(lambda: SchemeDetector(ingress.directory).complete(plan).routes[0].scheme == "https")
            wait_until(lambda: ingress.request("shop.test") == (200, "shop.test"))
        with serving(ingress, 8443, tls=False):
            ingress.serve(routes, versions={"shop/web": "v2"})
            wait_until(lambda: ingress.request("shop.test") == (200, "plain"))


def test_another_port_is_detected_after_a_failed_request():
    with Ingress() as ingress, serving(ingress, 5001, tls=True):
        ingress.serve(declared_routes("shop/web", {"domains": ["shop.test:5001"]}))
        wait_until(lambda: ingress.problems() == [])
        assert ingress.request("shop.test")[0] == 502
        wait_until(lambda: ingress.request("shop.test") == (200, "shop.test"))
