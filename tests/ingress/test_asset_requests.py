"""Assets are requested from a service as a visitor would, which also finds a wrong URL path in `assets`."""

import contextlib
import http.server
import threading

import pytest

from manor.ingress.asset_requests import assign_paths, find_unserved, request_asset
from manor.model.ingress.assets import UnservedAsset
from manor.model.ingress.routes import declared_routes

FILES = ["manifest.json", "b c.js", "a.css", "logo.png"]


@contextlib.contextmanager
def serving(respond):
    """Yield the port of a server. `respond` gets a request, and returns the status, the headers and the body."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            status, headers, body = respond(self)
            self.send_response(status)
            for header in headers.items():
                self.send_header(*header)
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_):
            pass

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        try:
            yield server.server_port
        finally:
            server.shutdown()


def routes(port, *entries, service="shop/web"):
    return declared_routes(service, {"routes": [{"domain": "shop.test", "port": port} | entry for entry in entries]})


def check(directory, otherwise=(404, "text/html"), **options):
    def respond(request):
        status, kind = (200, "text/javascript") if request.path == "/static/b%20c.js" else otherwise
        return status, {"Content-Type": kind}, b""

    with serving(respond) as port:
        own = routes(port, {key.replace("_", "-"): value for key, value in options.items()})
        return find_unserved("127.0.0.1", "shop/web", own, [f"{directory}/{name}" for name in FILES])


@pytest.mark.parametrize(
    ("headers", "content"),
    [
        ({"Content-Length": "4"}, b"text"),
        ({}, b"text"),
        ({"Content-Length": "5"}, None),
        ({"Content-Encoding": "br"}, None),
    ],
)
def test_only_a_whole_and_plain_response_counts(headers, content):
    with serving(lambda _: (200, headers, b"text")) as port:
        assert request_asset("127.0.0.1", routes(port, {})[0], "shop.test", "a.js").content == content


def test_a_file_is_requested_on_each_route_that_leads_to_it():
    own = routes(80, {}, {"path": "/v2", "strip-path": True}, {"path": "/old", "redirect": "a.test"})
    own += routes(80, {"domain": "staff.test", "path": "/api"})
    both = [*own, *routes(80, {"path": "/api"}, service="shop/api")]
    assigned = assign_paths("shop/web", both, ["a.js", "api/b.js", "old/c.js"])
    assert {route.address: paths for route, paths in assigned.items()} == {
        "shop.test": ["a.js"],
        "shop.test/v2": ["a.js", "api/b.js", "old/c.js"],
        "staff.test/api": ["api/b.js"],
    }


def test_one_virtual_host_with_the_files_is_enough():
    def respond(request):
        return 200 if request.headers["Host"] == "staff.test" else 404, {}, b"text"

    with serving(respond) as port:

        def find(*entries):
            return find_unserved("127.0.0.1", "shop/web", routes(port, *entries), ["a.js"])

        assert find({}, {"domain": "staff.test", "allow": ["192.0.2.1"]}) is None
        assert find({}, {"domain": "guest.test"}) == UnservedAsset("web", "/a.js", 404)
        assert find({"domain": "*.test"}) == UnservedAsset("web", "/a.js", 404)


def test_one_file_at_the_path_is_enough():
    assert check("static") is None
    assert check("static", path="/static") is None
    assert check("static", path="/shop", strip_path=True) is None


def test_a_wrong_path_is_named():
    assert check("assets") == UnservedAsset("web", "/assets/a.css", 404)
    assert check("assets", (200, "text/html; charset=utf-8")) == UnservedAsset("web", "/assets/a.css", 200)
    assert check("shop/static", path="/shop", strip_path=True) == UnservedAsset("web", "/shop/static/a.css", 404)
    assert check("static", path="/api") == UnservedAsset("web", "/static/a.css", None)


@pytest.mark.parametrize("status", [302, 400, 401, 503])
def test_another_response_leaves_a_doubt(status):
    assert not check("assets", (status, "text/html")).is_certain
