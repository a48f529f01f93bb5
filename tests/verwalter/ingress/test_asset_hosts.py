"""The real nginx sends a file that a node has kept only on the route for which the service sent it."""

import sys

import pytest

from manor.model.ingress.routes import parse_published
from tests.verwalter.images.test_asset_keeper import Node
from tests.verwalter.ingress.nginx import Ingress
from tests.verwalter.ingress.test_asset_requests import routes
from tests.verwalter.ingress.test_asset_store import replaced
from tests.verwalter.ingress.test_locations import LOGIN, USERS
from tests.waiting import wait_until

pytestmark = pytest.mark.system

WITHOUT_FILES = """
import http.server
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_error(404)
    def log_message(self, *_):
        pass
http.server.ThreadingHTTPServer(("127.0.0.2", 8000), Handler).serve_forever()
"""


def all_routes(port):
    entries = [
        {"domain": "admin.test", "basic-auth": USERS},
        {"domain": "guest.test", "basic-auth": USERS},
        {"domain": "shop.test"},
        {"domain": "shop.test", "path": "/v2", "strip-path": True},
        {"domain": "*.tenants.test"},
    ]
    return [*routes(port, *entries), parse_published(f"80:{port}", "shop/web")]


def respond(request):
    site = request.headers["Host"] + request.headers.get("X-Forwarded-Prefix", "")
    return 404 if site == "guest.test" else 200, {}, site.encode()


def test_each_route_gets_only_its_own_kept_files():
    with Ingress() as ingress:
        node = Node(ingress.directory)
        node.respond = respond
        first, second = node.release("v1", {"a.json": ""}), node.release("v2", {})

        async def update():
            node.routes = all_routes(node.port)
            await node.follow(replaced(first), second)
            await node.follow(second)

        node.play(update)
        ingress.spawn(sys.executable, "-c", WITHOUT_FILES)
        ingress.serve(all_routes(8000), asset_paths={"shop/web": "/static"})
        wait_until(lambda: ingress.request("shop.test")[0] == 404)

        def get(host, prefix="", headers=LOGIN):
            status, text = ingress.request(host, f"{prefix}/static/a.json", headers=headers)
            return text if status == 200 else status

        assert [get("admin.test"), get("admin.test", headers={}), get("guest.test")] == ["admin.test", 401, 404]
        assert [get("shop.test"), get("shop.test", "/v2")] == ["shop.test", "shop.test/v2"]
        assert [get(host) for host in ("www.tenants.test", "b.tenants.test", "localhost", "other.test")] == [404] * 4
