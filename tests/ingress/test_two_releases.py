"""The real nginx in front of a service's releases: kept assets, repeated 404s, and connections that are not reused."""

import contextlib
import gzip
import http.client
import http.server
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from manor.ingress.request_files import RequestFiles
from manor.model.ingress.assets import asset_host, route_directory
from manor.model.ingress.maintenance import Maintenance
from tests.ingress.nginx import Ingress
from tests.ingress.test_locations import LOGIN, USERS, routes
from tests.lithos.machine import PATIENCE_S
from tests.waiting import wait_until

pytestmark = pytest.mark.system

SERVICE_IP, OLD_IP, NEW_IP = "127.0.0.2", "127.0.1.1", "127.0.1.2"
SCRIPT = b"// a script\n" * 200
ROUTES = [
    *routes(
        "shop/web",
        {"headers": {"Access-Control-Allow-Origin": "*"}},
        {"path": "/static/admin", "basic-auth": USERS},
        {"path": "/static/office", "allow": ["192.0.2.0/24"]},
        {"path": "/v2", "strip-path": True, "headers": {"Cache-Control": "immutable"}},
    ),
    *routes("shop/web", {"domain": "sticky.test", "sticky": True}),
    *routes("blog/web", {"domain": "blog.test"}),
    *routes("closed/web", {"domain": "closed.test"}),
]


class Release(http.server.BaseHTTPRequestHandler):
    """Has the paths that name it. For any other below /static, it sends a page, as a single-page application does."""

    protocol_version = "HTTP/1.1"

    def do_GET(self):
        self.server.requests.append((self.command, self.path, self.client_address))
        self.rfile.read(int(self.headers["Content-Length"] or 0))
        is_found = self.server.name in self.path
        is_page = not is_found and self.path.startswith("/static/") and "gone" not in self.path
        body = f"{self.server.name} {self.path}".encode()
        status = self.path.partition("?status=")[2] or (200 if is_found or is_page else 404)
        self.send_response(int(status))
        self.send_header("Content-Type", "text/html; charset=utf-8" if is_page else "text/plain")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    do_POST = do_PUT = do_GET

    def log_message(self, *_):
        pass


class Site:
    def __init__(self, ingress):
        self.ingress = ingress
        self.files = RequestFiles(ingress.directory)
        self.requests = []
        self.start(SERVICE_IP, "old")
        releases = {"shop/web": [OLD_IP, NEW_IP]}
        closed = {"closed": Maintenance(ts=1, services=("*",))}
        paths = {"blog/web": "", "closed/web": "/static", "shop/web": "/static"}
        ingress.serve(ROUTES, release_addresses=releases, maintenance=closed, asset_paths=paths)
        assert wait_until(lambda: ingress.problems() is not None and [ingress.problems()]) == [[]]
        wait_until(lambda: not ingress.status().undecided_schemes)

    def start(self, address, name):
        server = self.ingress.network.call(http.server.ThreadingHTTPServer, (address, 8000), Release)
        server.name, server.requests = name, self.requests
        threading.Thread(target=server.serve_forever, args=[0.05], daemon=True).start()
        self.ingress.callback(server.server_close)
        self.ingress.callback(server.shutdown)

    def keep(self, path, service="shop/web"):
        for route in ROUTES:
            file = self.files.assets / service / route_directory(route, asset_host(route, ROUTES)) / path
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(SCRIPT)

    def send(self, path, method="GET", body=None, host="shop.test", **headers):
        with contextlib.closing(http.client.HTTPConnection(host, timeout=PATIENCE_S)) as connection:
            connection.sock = self.ingress.network.socket()
            connection.sock.connect(("127.0.0.1", 80))
            connection.request(method, path, body, headers)
            response = connection.getresponse()
            return response.status, response.read(), response.headers


@pytest.fixture
def site():
    with Ingress() as ingress:
        yield Site(ingress)


def test_a_kept_asset_is_served_in_place_of_the_index_of_a_single_page_application(site):
    assert site.send("/static/a%20b.js")[1] == b"old /static/a%20b.js"
    site.keep("static/a b.js")
    status, body, headers = site.send("/static/a%20b.js?v=1", **{"Accept-Encoding": "gzip"})
    assert (status, gzip.decompress(body)) == (200, SCRIPT)
    shown = [headers[name] for name in ("Content-Type", "Cache-Control", "Access-Control-Allow-Origin")]
    assert shown == ["text/javascript", "max-age=300", "*"]
    assert (headers["ETag"], headers["Last-Modified"]) == (None, None)
    assert site.send("/static/a%20b.js", "HEAD")[2]["Content-Length"] == str(len(SCRIPT))
    assert site.send("/static/a%20b.js", "POST", b"")[1] == b"old /static/a%20b.js"
    assert site.send("/static/")[1] == b"old /static/"
    _, body, headers = site.send("/v2/static/a%20b.js")
    assert (body, headers.get_all("Cache-Control")) == (SCRIPT, ["immutable"])


def test_the_service_is_asked_before_a_kept_asset_is_sent(site):
    for path in ("static/old.js", "static/gone.js"):
        site.keep(path)
    assert site.send("/static/old.js")[:2] == (200, b"old /static/old.js")
    assert site.send("/v2/static/old.js")[:2] == (200, b"old /static/old.js")
    assert site.send("/static/gone.js")[:2] == (200, SCRIPT)
    assert site.send("/static/gone.css")[:2] == (404, b"old /static/gone.css")
    for status in (302, 400, 401, 403, 410, 500, 503):
        path = f"/static/gone.js?status={status}"
        assert site.send(path)[:2] == (status, f"old {path}".encode())


@pytest.mark.parametrize(("host", "prefix"), [("shop.test", ""), ("shop.test", "/v2"), ("sticky.test", "")])
def test_an_asset_comes_from_the_release_that_has_it_while_two_run(site, host, prefix):
    def get(name):
        return site.send(f"{prefix}/static/{name}", host=host)[1]

    site.start(NEW_IP, "new")
    site.files.mark_overlaps(["shop/web"])
    site.keep("static/earlier.js")
    assert get("new.js") == b"new /static/new.js", "although the other virtual IP refuses"
    site.start(OLD_IP, "old")
    for _ in range(2):
        assert get("new.js") == b"new /static/new.js"
        assert get("old.js") == b"old /static/old.js"
        assert get("earlier.js") == SCRIPT
        assert get("unknown.js") == b"old /static/unknown.js"
        site.keep("static/new.js")
    assert get("old-and-new.js") == b"old /static/old-and-new.js", "a canary keeps its share"
    site.requests.clear()
    assert [site.send(f"/static/{name}/new.js")[0] for name in ("admin", "office")] == [401, 403]
    assert not site.requests
    assert site.send("/static/admin/new.js", **LOGIN)[1] == b"new /static/admin/new.js"


def test_the_releases_own_responses_decide_while_two_run(site):
    """A reused connection to the service's IP can still reach an instance that its release's IP has lost."""
    site.start(NEW_IP, "new")
    site.files.mark_overlaps(["shop/web"])
    site.keep("static/old.js")
    assert site.send("/static/old.js")[:2] == (200, SCRIPT)
    assert site.send("/static/gone.js")[:2] == (404, b"old /static/gone.js")


def test_an_asset_waits_for_a_release_that_only_other_nodes_reach_yet(site):
    site.start(NEW_IP, "old")
    site.files.mark_overlaps(["shop/web"])
    site.requests.clear()
    with ThreadPoolExecutor(1) as pool:
        response = pool.submit(site.send, "/static/new.js")
        wait_until(lambda: site.requests)
        site.start(OLD_IP, "new")
        assert response.result()[:2] == (200, b"new /static/new.js")


def test_a_route_protects_its_assets_and_no_project_reads_those_of_another(site):
    for path in ("static/admin/a.js", "static/office/a.js", "static/a.js"):
        site.keep(path)
    site.keep("static/a.js", "closed/web")
    assert site.send("/static/admin/a.js")[0] == 401
    assert site.send("/static/admin/a.js", **LOGIN)[:2] == (200, SCRIPT)
    assert site.send("/static/office/a.js")[0] == 403
    assert site.send("/static/a.js", host="closed.test")[0] == 503
    for path in ("//static//admin/a.js", "/static/%61dmin/a.js", "/static/x/../admin/a.js", "/static%2fadmin/a.js"):
        assert site.send(path)[0] in (400, 401), path
    for path in ("/static/a.js", "/../../shop/web/static/a.js", "/%2e%2e/%2e%2e/shop/web/static/a.js"):
        assert site.send(path, host="blog.test")[1] != SCRIPT


def test_a_get_that_one_release_lacks_is_tried_on_the_other_only_while_both_run(site):
    site.start(NEW_IP, "new")
    site.requests.clear()
    assert site.send("/new.js")[:2] == (404, b"old /new.js")
    assert len(site.requests) == 1

    site.files.mark_overlaps(["shop/web"])
    for _ in range(10):
        assert site.send("/new.js?a=%2F")[:2] == (200, b"new /new.js?a=%2F")
        assert site.send("/v2/new.js")[:2] == (200, b"new /new.js")
        assert site.send("/old-and-new")[1] == b"old /old-and-new", "a canary keeps its share"
        assert site.send("/nowhere")[:2] == (404, b"old /nowhere"), "although one virtual IP refuses"
    assert site.send("/new.js")[2]["Access-Control-Allow-Origin"] == "*"
    assert site.send("/new.js", "POST", b"")[0] == 404
    assert site.send("/static/admin/new.js")[0] == 401

    site.files.mark_overlaps([])
    assert site.send("/new.js")[0] == 404


def test_only_a_request_that_can_be_repeated_gets_a_used_connection(site):
    site.requests.clear()
    for _ in range(10):
        for method, body in (("GET", None), ("POST", b""), ("PUT", b"a"), ("GET", b"a")):
            assert site.send(f"/old/{body}", method, body)[0] == 200
    clients = [client for _, _, client in site.requests]
    reused = {(method, path) for method, path, client in site.requests if clients.count(client) > 1}
    assert reused == {("GET", "/old/None")}
