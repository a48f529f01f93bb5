"""Routes in the long form, served by the real nginx."""

import base64
import contextlib
import gzip
import http.client
import os
import random
import sys

import msgspec
import pytest

from manor.deploy.compose.routes import hash_password
from manor.ingress.plan import IngressPlan
from manor.ingress.runner import Nginx
from manor.ingress.stored_plan import decode_plan, encode_plan
from manor.model.ingress.maintenance import Maintenance
from manor.model.ingress.proxies import TrustedProxies
from manor.model.ingress.routes import declared_routes, grant, hide_from_old_leaders
from manor.verwalter.scheduler.services import service_map
from tests.ingress.nginx import Ingress
from tests.lithos.machine import PATIENCE_S
from tests.verwalter.scheduler.inputs import input_of
from tests.waiting import wait_until

APPLICATION = """
import http.server
silent = []
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path == "/silent":
            silent.append(self)
            return self.rfile.read()
        if self.path == "/count":
            return self.wfile.write(b"HTTP/1.0 200 OK\\r\\n\\r\\n%d" % len(silent))
        if self.path.startswith("/typed/"):
            head = f"HTTP/1.0 200 OK\\r\\nContent-Type: {self.path[7:]}\\r\\n\\r\\n"
            return self.wfile.write(head.encode() + b"text" * 1000)
        self.send_response(502 if self.path == "/fail" else 200)
        self.send_header("X-Own", "application")
        self.end_headers()
        self.wfile.write(f"{self.path} {self.headers['Authorization']} {self.headers['X-Forwarded-Prefix']}".encode())
    def log_message(self, *_): pass
http.server.ThreadingHTTPServer(("127.0.0.2", 8000), Handler).serve_forever()
"""
USERS = {"admin": hash_password("admin", "pä$$".encode(), "key")}
LOGIN = {"Authorization": "Basic " + base64.b64encode("admin:pä$$".encode()).decode()}
PIECES = ['"', "'", "\\", "$host", "${uri}", ";", "{", "}", "#", " ", "\n", "return 418;", "a", "/", ".", "+", "%0a"]


def routes(service, *entries):
    return declared_routes(service, {"routes": [{"domain": "shop.test", "port": 8000} | entry for entry in entries]})


def random_routes():
    """Random text in every option; what passes validation is served."""
    generator = random.Random(1)
    for number in range(400):
        text = "".join(generator.choices(PIECES, k=generator.randint(1, 4)))
        options = generator.choice([
            {"headers": {"X-Text": f"<{text}>"}}, {"headers": {text: "a"}}, {"path": f"/{text}", "strip-path": True},
            {"redirect": f"a.test/{text}"}, {"basic-auth": {text: USERS["admin"]}}, {"allow": [f"::1%{text}"]},
        ])  # fmt: skip
        with contextlib.suppress(ValueError):
            yield from routes("random/web", {"domain": f"r{number}.test"} | options)


SHOP = routes(
    "shop/web",
    {"hsts": True, "headers": {"X-Own": "route", "X" * 64: '"' * 1884 + "$" * 16}, "max-body-size": 10},
    {"path": "/api", "strip-path": True, "timeout": 5},
    {"path": "/admin", "basic-auth": USERS},
    {"path": "/admin/open"},
    {"path": "/office", "allow": ["192.0.2.0/24"]},
    {"path": "/local", "allow": ["127.0.0.1"]},
    {"path": "/down", "port": 8001},
    {"path": "/silent", "timeout": 1},
    {"domain": "*.shop.test", "hsts": True, "headers": {"strict-transport-security": "max-age=1"}},
    {"domain": "small.shop.test", "compress": True},
    {"domain": "www.shop.test", "redirect": "shop.test"},
    {"domain": "staff.shop.test", "path": "/tools", "basic-auth": USERS},
)


@pytest.fixture(scope="module")
def ingress():
    closed = routes("blog/web", {"domain": "blog.test"}, {"domain": "blog.test", "path": "/a", "basic-auth": USERS})
    with Ingress() as ingress:
        ingress.spawn(sys.executable, "-c", APPLICATION)
        maintenance = {"blog": Maintenance(services=("*",), page="back soon $host")}
        ingress.serve([*SHOP, *closed, *random_routes()], thumbprint="print", maintenance=maintenance)
        wait_until(lambda: ingress.problems() is not None)
        assert ingress.problems() == []
        wait_until(lambda: ingress.request("shop.test")[0] == 200)
        yield ingress


def response_headers(ingress, host):
    with contextlib.closing(http.client.HTTPConnection(host, timeout=PATIENCE_S)) as connection:
        connection.sock = ingress.network.socket()
        connection.sock.connect(("127.0.0.1", 80))
        connection.request("GET", "/")
        return connection.getresponse().headers


def test_paths_redirects_headers_and_limits(ingress):
    assert ingress.request("shop.test", "/api/a%2Fb?c=%20") == (200, "/a%2Fb?c=%20 None /api")
    assert ingress.request("shop.test", "/api?c") == (200, "/?c None /api")
    assert ingress.request("shop.test", "/apiary") == (200, "/apiary None None")
    assert ingress.request("www.shop.test", "/a?b") == (308, "http://shop.test/a?b")
    assert ingress.request("shop.test", body=b"x" * 11)[0] == 413
    headers = response_headers(ingress, "shop.test")
    assert (headers.get_all("X-Own"), headers["Strict-Transport-Security"]) == (["route"], "max-age=31536000")
    assert response_headers(ingress, "a.shop.test").get_all("Strict-Transport-Security") == ["max-age=1"]
    assert ingress.request("shop.test", "/silent")[0] == 504
    assert ingress.request("shop.test", "/count") == (200, "1")


@pytest.mark.parametrize("proxies", [(), ("127.0.0.1",)])
def test_no_password_is_requested_over_http_while_a_certificate_is_awaited(proxies):
    with Ingress() as ingress:
        ingress.spawn(sys.executable, "-c", APPLICATION)
        ingress.serve(SHOP, awaited_certificates=["shop.test"], proxies=TrustedProxies(sources=proxies))
        wait_until(lambda: ingress.request("shop.test")[0] == 200)
        plain, secure = ({"X-Forwarded-Proto": scheme} for scheme in ("http", "https"))
        for headers in (plain, plain | LOGIN):
            status, text = ingress.request("shop.test", "/admin", headers=headers)
            assert (status, "needs HTTPS" in text) == (503, True)
        assert ingress.request("shop.test", "/admin", headers=secure | LOGIN)[0] == (200 if proxies else 503)
        assert ingress.request("staff.shop.test", "/tools", headers=plain)[0] == 401, "it will get no certificate"


@pytest.mark.parametrize(
    ("host", "content_type", "accepted", "encoding"),
    [
        ("small.shop.test", "text/html", "gzip, br", "gzip"),
        ("small.shop.test", "application/json;charset=utf-8", "gzip", "gzip"),
        ("small.shop.test", "text/html", "identity", None),
        ("small.shop.test", "text/event-stream", "gzip", None),
        ("small.shop.test", "image/png", "gzip", None),
        ("shop.test", "text/html", "gzip", None),
    ],
)
def test_only_text_of_a_route_with_compress_is_compressed(ingress, host, content_type, accepted, encoding):
    with contextlib.closing(http.client.HTTPConnection(host, timeout=PATIENCE_S)) as connection:
        connection.sock = ingress.network.socket()
        connection.sock.connect(("127.0.0.1", 80))
        connection.request("GET", f"/typed/{content_type}", headers={"Accept-Encoding": accepted, "Via": "1.1 cdn"})
        response = connection.getresponse()
        body = response.read()
    assert response.headers["Content-Encoding"] == encoding
    assert (gzip.decompress(body) if encoding else body) == b"text" * 1000
    assert not encoding or response.headers["Vary"] == "Accept-Encoding"


def test_a_protected_route_has_no_way_around(ingress):
    assert ingress.request("shop.test", "/admin/a", headers=LOGIN) == (200, "/admin/a None None")
    statuses = {
        401: ["/admin", "/admin/", "//admin", "/%61dmin", "/ADMIN", "/admin;a", "/;a/admin", "/\\admin", "/admin%2fa"],
        400: ["/admin/../a", "/admin/%2e%2e/a", "/a/..;/admin", "/admin/%6fpen", "/admin/..%2fa"],
        403: ["/office"],
        200: ["/admin/open/a", "/local", "/administrator"],
    }
    for status, paths in statuses.items():
        assert {path: ingress.request("shop.test", path)[0] for path in paths} == dict.fromkeys(paths, status)
    assert ingress.request("staff.shop.test", "/other")[0] == 404
    assert ingress.request("a.shop.test", "http://a.shop.test/tools", headers={"Host": "staff.shop.test"})[0] == 400
    assert ingress.request("staff.shop.test", "/.well-known/acme-challenge/a") == (200, "a.print")


def test_maintenance_and_a_service_without_instances_get_503(ingress):
    assert ingress.request("blog.test", "/any", body=b"a") == (503, "back soon $host")
    assert response_headers(ingress, "blog.test")["Retry-After"] == "60"
    assert ingress.request("blog.test", "/a")[0] == 401
    status, text = ingress.request("shop.test", "/down", body=b"a")
    assert (status, "Temporarily unavailable" in text) == (503, True)
    assert ingress.request("shop.test", "/fail") == (502, "/fail None None")


def test_users_text_stays_text(ingress):
    served = list(random_routes())
    assert len(served) > 50
    for route in served:
        options = route.options
        status, text = ingress.request(route.domain, options.path)
        if options.redirect:
            assert (status, text) == (308, f"http://{options.redirect.rstrip('/')}/")
        else:
            assert status == (401 if options.basic_auth else 200)
        for name, value in options.headers.items():
            assert response_headers(ingress, route.domain)[name] == value


def test_old_nodes_and_leaders_find_no_route_of_a_role_with_long_ones():
    plain = declared_routes("blog/web", {"domains": ["blog.test:80"]})
    plan = IngressPlan(routes=[*plain, *SHOP, *declared_routes("shop/a", {"publish": ["80:80"]})])
    assert msgspec.json.decode(encode_plan(plan), type=IngressPlan).routes == plain
    assert decode_plan(encode_plan(plan)) == plan
    protected = {"domain": "a.test", "port": 80, "allow": ["::1"]}
    service = {"listen": [], "domains": ["a.test:80"], "publish": ["80:81"], "routes": [protected]}
    hide_from_old_leaders(service)
    assert ("domains" in service, service["publish"]) == (False, [])
    network = service_map({"roles": {"shop": {"services": {"web": service}}}}, input_of({"now": 0}))
    assert "ingress" not in network
    assert [route.get("options") for route in network["extended_ingress"]] == [{"allow": ["::1"]}, None]


def test_a_project_cannot_affect_the_domain_of_another():
    for domain in ("shop.test", "a.shop.test"):
        other = routes("blog/web", {"domain": domain, "path": "/free", "allow": ["::1"]})
        assert list(grant([*other, *SHOP], SHOP)[1]) == other


def test_a_route_that_nginx_rejects_leaves_other_projects_served():
    bad = routes("blog/web", {"domain": "blog.test", "headers": {"X-Long": "a"}})
    bad[0].options.headers["X-Long"] = "a" * 5000  # past the validation
    plan = IngressPlan(routes=[*SHOP, *bad], addresses={"shop/web": "127.0.0.2", "blog/web": "127.0.0.2"})
    with Ingress() as ingress, contextlib.closing(Nginx(ingress.directory)) as nginx:
        os.mkfifo(ingress.directory / "requests")
        ingress.callback(os.close, os.open(ingress.directory / "requests", os.O_RDWR))
        (problem,) = ingress.network.call(nginx.apply, plan)
        assert problem.startswith("nginx rejects the routes of blog,")
        assert [ingress.request(host)[0] for host in ("www.shop.test", "blog.test")] == [308, 404]
