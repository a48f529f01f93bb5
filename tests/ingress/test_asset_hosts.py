"""The real nginx sends a file that a node has kept only on the route for which the service sent it."""

import contextlib
import sys

import pytest

from manor.model.ingress.routes import parse_published
from tests.ingress.nginx import Ingress
from tests.ingress.test_asset_requests import routes
from tests.ingress.test_asset_store import replaced
from tests.ingress.test_locations import LOGIN, USERS
from tests.verwalter.images.test_asset_keeper import Node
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


@contextlib.contextmanager
def updated(routes_to):
    """Yield the ingress after an update to a release without files. `routes_to` gets the service's port."""
    with Ingress() as ingress:
        node = Node(ingress.directory)
        node.respond = respond
        first, second = node.release("v1", {"a.json": ""}), node.release("v2", {})

        async def update():
            node.routes = routes_to(node.port)
            await node.follow(replaced(first), second)
            await node.follow(second)

        node.play(update)
        ingress.spawn(sys.executable, "-c", WITHOUT_FILES)
        ingress.serve(routes_to(8000), asset_paths={"shop/web": "/static"})
        wait_until(lambda: ingress.request("shop.test")[0] == 404)
        yield ingress


def get(ingress, host, prefix="", **options):
    status, text = ingress.request(host, f"{prefix}/static/a.json", **options)
    return text if status == 200 else status


def test_each_route_gets_only_its_own_kept_files():
    with updated(all_routes) as ingress:
        assert [get(ingress, host, headers=LOGIN) for host in ("admin.test", "guest.test")] == ["admin.test", 404]
        assert get(ingress, "admin.test") == 401
        assert [get(ingress, "shop.test"), get(ingress, "shop.test", "/v2")] == ["shop.test", "shop.test/v2"]
        assert {get(ingress, host) for host in ("www.tenants.test", "a.b.tenants.test")} == {"www.tenants.test"}
        assert {get(ingress, host) for host in ("localhost", "127.0.0.1", "other.test")} == {"localhost"}


def with_named_hosts(port):
    protected = ({"domain": domain, "basic-auth": USERS} for domain in ("www.tenants.test", "localhost"))
    of_another_role = routes(port, {"domain": "www1.tenants.test", "path": "/api"}, service="blog/web")
    return [*all_routes(port), *routes(port, *protected), *of_another_role]


def test_a_host_with_a_route_of_its_own_is_not_requested_for_a_catch_all():
    with updated(with_named_hosts) as ingress:
        assert [get(ingress, "b.tenants.test"), get(ingress, "other.test")] == ["www2.tenants.test", "localhost1"]
        for host in ("www.tenants.test", "localhost"):
            assert [get(ingress, host), get(ingress, host, headers=LOGIN)] == [401, host]


def test_a_host_that_gets_a_password_leaves_no_files_on_a_catch_all():
    with updated(all_routes) as ingress:
        ingress.serve(with_named_hosts(8000), asset_paths={"shop/web": "/static"})
        wait_until(lambda: get(ingress, "localhost") == 401)
        wait_until(lambda: [get(ingress, "b.tenants.test"), get(ingress, "other.test")] == [404, 404])
        assert get(ingress, "shop.test") == "shop.test"
