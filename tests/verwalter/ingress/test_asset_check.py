"""A wrong URL path in `assets` is found by requesting the files from the service."""

import http.server
import threading

import pytest

from manor.model.ingress.assets import UnservedAsset
from manor.model.ingress.route_options import RouteOptions
from manor.model.ingress.routes import Route
from manor.verwalter.ingress.asset_check import find_unserved

FILES = ["manifest.json", "b c.js", "a.css", "logo.png"]


@pytest.fixture
def check():
    def check(directory, otherwise=(404, "text/html"), **options):
        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self):
                status, kind = (200, "text/javascript") if self.path == "/static/b%20c.js" else otherwise
                self.send_response(status)
                self.send_header("Content-Type", kind)
                self.end_headers()

        with http.server.HTTPServer(("127.0.0.1", 0), Handler) as server:
            threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
            route = Route(
                service="shop/web", domain="shop.test", target=server.server_port, options=RouteOptions(**options)
            )
            try:
                return find_unserved("127.0.0.1", [route], [f"{directory}/{name}" for name in FILES])
            finally:
                server.shutdown()

    return check


def test_one_file_at_the_path_is_enough(check):
    assert check("static") is None
    assert check("static", path="/static") is None
    assert check("static", path="/shop", strip_path=True) is None


def test_a_wrong_path_is_named(check):
    assert check("assets") == UnservedAsset("web", "/assets/a.css", 404)
    assert check("assets", (200, "text/html; charset=utf-8")) == UnservedAsset("web", "/assets/a.css", 200)
    assert check("shop/static", path="/shop", strip_path=True) == UnservedAsset("web", "/shop/static/a.css", 404)
    assert check("static", path="/api") == UnservedAsset("web", "/static/a.css", None)


@pytest.mark.parametrize("status", [302, 400, 401, 503])
def test_another_response_leaves_a_doubt(check, status):
    assert not check("assets", (status, "text/html")).is_certain
