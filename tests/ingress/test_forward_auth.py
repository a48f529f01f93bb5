"""`forward-auth` and `rate-limit` in the real nginx. tests/deploy/compose/traefik compares them with Traefik's."""

import pytest

from manor.ingress.asset_requests import assign_paths
from manor.ingress.request_files import RequestFiles
from manor.model.ingress.assets import asset_host, protection_digest, route_directory
from manor.model.ingress.maintenance import Maintenance
from manor.model.ingress.protection import find_lost_protection, protect_for_both
from tests.deploy.compose.traefik.servers import ADDRESS, Client, start_servers
from tests.ingress.nginx import Ingress
from tests.ingress.test_locations import routes
from tests.waiting import wait_until

AUTH = {"address": "http://sso:9000/check", "copy-headers": ["Remote-User"]}
PRIVATE = {"port": 8001, "forward-auth": AUTH}
LONGEST = [f"X-A-B-C-D-{number:036}" for number in range(32)]
ANN = {"Cookie": "ann"}
FORGED = {"Remote-User": "root", "Remote_User": "root", "X-Original-URL": "https://shop.test/open"}
LIMITED = {"port": 8001, "rate-limit": {"per-minute": 2, "burst": 2}}
ROUTES = [
    *routes(
        "shop/web",
        PRIVATE,
        {"port": 8001, "path": "/open"},
        {"port": 8001, "domain": "open.test"},
        PRIVATE | {"domain": "gone.test", "forward-auth": {"address": "http://gone"}},
        LIMITED | {"domain": "limited.test"},
        LIMITED | {"domain": "limited.test", "path": "/other"},
    ),
    *routes("closed/web", PRIVATE | {"domain": "closed.test", "forward-auth": AUTH | {"copy-headers": LONGEST}}),
]
OPTIONS = {
    "addresses": dict.fromkeys(("shop/web", "shop/sso", "closed/web", "closed/sso"), ADDRESS),
    "release_addresses": {"shop/web": [ADDRESS, ADDRESS]},
    "asset_paths": {"shop/web": ""},
    "maintenance": {"closed": Maintenance(services=("*",))},
}


@pytest.fixture(scope="module")
def ingress():
    with Ingress() as ingress:
        ingress.sign_on = start_servers(ingress, ingress.network)
        ingress.serve(ROUTES, **OPTIONS)
        assert wait_until(lambda: ingress.problems() is not None and [ingress.problems()]) == [[]]
        yield ingress


@pytest.fixture
def send(ingress):
    with Client(ingress.network) as client:
        yield lambda url, headers=(), size=0: client.send("POST" if size else "GET", f"http://{url}", headers, size)


def test_no_route_of_the_service_passes_on_a_forged_header(ingress, send):
    assert send("shop.test/", FORGED | ANN)["text"] == "8001 / Remote-User=ann"
    assert not set(map(str.lower, ingress.sign_on.requests[-1])) & set(map(str.lower, FORGED))
    assert send("shop.test/", FORGED | {"Cookie": "guest"})["text"] == "8001 /"
    assert send("shop.test/open", FORGED)["text"] == "8001 /open"
    assert send("open.test/a.js", FORGED)["text"] == "8001 /a.js"


def test_it_fails_closed(send):
    assert send("gone.test/", ANN)["status"] == 500
    assert send("shop.test/.manor-auth/1", ANN)["status"] == 404
    assert send("shop.test/open/../a")["status"] == 400
    assert [send("closed.test/", headers)["status"] for headers in ({}, ANN)] == [302, 503]


def test_the_service_is_queried_once_and_its_denial_arrives_whole(ingress, send):
    before = len(ingress.sign_on.requests)
    response = send("shop.test/callback?code=1")
    assert (response["status"], response["Set-Cookie"]) == (307, "state=; Max-Age=0 | ann")
    assert len(ingress.sign_on.requests) == before + 1
    assert send("shop.test/callback?code=1")["text"] == "used"


def test_an_upload_needs_a_session(send):
    assert send("shop.test/", ANN | FORGED, 100_000)["text"] == "8001 / Remote-User=ann body=100000"
    assert [send("shop.test/", headers, 100_000)["status"] for headers in ({}, {"Cookie": "401"})] == [403, 401]


def test_neither_an_update_nor_a_kept_asset_leads_past_it(ingress, send):
    files = RequestFiles(ingress.directory)
    kept = files.assets / "shop/web" / route_directory(ROUTES[0], asset_host(ROUTES[0], ROUTES)) / "a.js"
    kept.parent.mkdir(parents=True)
    kept.write_text("kept")
    files.mark_overlaps(["shop/web"])
    try:
        assert [send(f"shop.test/{path}", FORGED)["status"] for path in ("a.js", "page")] == [302, 302]
        assert send("shop.test/a.js", FORGED | ANN)["text"] == "8001 /a.js Remote-User=ann"
    finally:
        files.mark_overlaps([])
    assert ROUTES[0].forward_auth and ROUTES[0] not in assign_paths("shop/web", ROUTES, ["a.js"])


def test_each_route_counts_its_requests_once_and_across_a_reload(ingress, send):
    assert [send("limited.test/a.js")["status"] for _ in range(3)] == [200, 200, 429]
    ingress.serve([*routes("shop/web", {"domain": "a.test", "port": 8001}), *ROUTES], **OPTIONS)
    wait_until(lambda: ingress.request("a.test")[0] == 200 and ingress.status().is_reloaded)
    assert [ingress.request("limited.test", path)[0] for path in ("/", "/other", "/Other")] == [429, 200, 200]
    assert ingress.request("limited.test", "/other")[0] == 429


def test_it_is_a_protection_like_the_others():
    private, public = routes("shop/web", PRIVATE), routes("shop/web", {"port": 8001})
    assert list(find_lost_protection(private, public)) == ["shop.test would be served without its single sign-on"]
    for earlier, later in ((private, public), (public, private)):
        assert protect_for_both(public[0], earlier, later) == private[0]
    other = routes("shop/web", {"forward-auth": {"address": "http://other", "copy-headers": ["X-User"]}})
    both = protect_for_both(private[0], private, other).forward_auth
    assert (both.address, both.copy_headers) == ("http://other", ("X-User", "Remote-User"))
    assert len({protection_digest({"web": own}) for own in (private, public, other)}) == 3
