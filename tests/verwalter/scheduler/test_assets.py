"""No instance of a new release starts before every ingress has kept the assets of the old one."""

import copy

import pytest

from manor.model.ingress.assets import AssetSource, sources_digest
from manor.model.ingress.routes import declared_routes, scheduled_routes
from manor.model.ingress.status import options_digest, routes_digest
from manor.model.schedule_parts import Schedule
from tests.verwalter.scheduler.watched_project import FIRST, WatchedProject

SETTING = "/app/static:/static"
OLD, NEW = ({"me": "{SHA}" + letter * 27 + "="} for letter in "on")
BOTH = [AssetSource("web.v1", SETTING), AssetSource("web.v2", SETTING)]


def sources(shop):
    return Schedule(shop.play.schedule).role("shop").asset_sources


def deploy(shop, version, **web):
    shop.deploy(version, daemons=FIRST["daemons"] | {"web": {"image": f"web.{version}", **web}})


def images(shop):
    return {instance.image for machine in shop.play.machines.values() for instance in machine.instances.values()}


def report(shop, *statuses):
    def edit(document):
        for node, status in zip(document["nodes"].values(), statuses, strict=True):
            node["report"]["ingress"] = status

    shop.edit = edit


@pytest.fixture
def shop():
    return WatchedProject(copy.deepcopy(FIRST))


def fates(shop):
    return {source.image: source.fate for source in sources(shop).get("web", ())}


def test_an_update_waits_for_each_node_that_keeps_assets(shop):
    deploy(shop, "v2", assets=SETTING)
    assert fates(shop) == {"web.v2": "stays"}, "nothing is kept of the release before the setting"
    shop.run(60)
    applied = {"assets": {"shop/web": sources_digest([AssetSource(f"web.{v}", SETTING) for v in ("v2", "v3")])}}
    report(shop, applied, {"assets": {}}, {"assets": {}, "is_enabled": False})
    deploy(shop, "v3", assets=SETTING)
    shop.run(60)
    assert fates(shop) == {"web.v2": "replaced", "web.v3": "stays"}
    assert {source.entry for source in sources(shop)["web"]} == {"web-a", "web-b"}
    late = list(shop.play.machines)[1]
    assert shop.play.schedule["roles"]["shop"]["update"]["waits_for"] == f"the assets on {late}"
    assert "web.v3" not in images(shop)
    report(shop, applied, applied, {})
    assert shop.run(50) == "v3"
    assert fates(shop) == {"web.v3": "stays"}
    shop.act("rollback")
    assert fates(shop) == {"web.v2": "stays", "web.v3": "withdrawn"}


def test_a_node_that_never_gets_them_holds_up_no_update_for_ever(shop):
    deploy(shop, "v2", assets=SETTING)
    shop.run(60)
    report(shop, *[{"assets": {}}] * 3)
    deploy(shop, "v3", assets=SETTING)
    assert shop.run(180) == "v3"


def test_nothing_is_kept_of_a_release_that_removes_the_setting(shop):
    deploy(shop, "v2", assets=SETTING)
    shop.run(60)
    deploy(shop, "v3")
    assert list(fates(shop)) == ["web.v2"]
    assert (shop.run(60), sources(shop)) == ("v3", {})
    shop.act("rollback")
    assert list(fates(shop)) == ["web.v2"]


def deploy_routes(shop, version, *routes, **others):
    """Return the number of sources and the protection by address during the update."""
    web = FIRST["role"]["daemons"]["web"] | {"routes": [{"domain": "shop.test"} | route for route in routes]}
    daemons = FIRST["daemons"] | {"web": {"image": f"web.{version}", "assets": SETTING}}
    shop.deploy(version, daemons=daemons, role={"daemons": FIRST["role"]["daemons"] | {"web": web, **others}})
    during = sources(shop)
    declared = declared_routes("shop/web", shop.play.schedule["roles"]["shop"]["services"]["web"])
    assert shop.run(120) == version
    protected = {one.address: (one.options.allow, one.options.basic_auth) for one in declared if one.is_protected}
    return len(during.get("web", ())), protected


def test_no_new_instance_starts_before_every_ingress_asks_for_the_new_password(shop):
    def applied():
        routes = scheduled_routes(shop.play.schedule)
        return {"routes": routes_digest(routes), "options": options_digest(routes)}

    def deploy_route(version, route):
        web = FIRST["role"]["daemons"]["web"] | {"routes": [{"domain": "shop.test"} | route]}
        daemons = FIRST["daemons"] | {"web": {"image": f"web.{version}"}}
        shop.deploy(version, daemons=daemons, role={"daemons": FIRST["role"]["daemons"] | {"web": web}})

    deploy_route("v2", {"basic-auth": OLD})
    assert shop.run(120) == "v2"
    before = applied()
    report(shop, before, before, before)
    deploy_route("v3", {"basic-auth": NEW})
    report(shop, applied(), before, {})
    shop.run(30)
    late = list(shop.play.machines)[1]
    waits_for = shop.play.schedule["roles"]["shop"]["update"]["waits_for"]
    assert (waits_for, "web.v3" in images(shop)) == (f"the new passwords and allowed addresses on {late}", False)
    report(shop, applied(), applied(), {})
    assert shop.run(60) == "v3"


def test_only_public_files_are_kept_during_an_update_that_changes_a_protection(shop):
    def count(*arguments, **others):
        return deploy_routes(shop, *arguments, **others)[0]

    private = {"path": "/static/admin", "allow": ["192.0.2.1"]}
    assert count("v2", {}) == 1
    assert count("v3", {}, private) == 1
    assert count("v4", {}, private) == 2
    assert count("v5", {}, private | {"allow": ["192.0.2.2"]}) == 0
    assert count("v6", {}, private | {"basic-auth": OLD}) == 0
    assert count("v7", {}, private | {"basic-auth": NEW}) == 0
    assert count("v8", {}) == 1
    assert count("v9", {}, admin={"routes": [{"domain": "shop.test"} | private]}) == 1


@pytest.mark.parametrize(
    ("before", "after", "during"),
    [
        ([{}], [{"basic-auth": NEW}], {"shop.test": (None, NEW)}),
        ([{"basic-auth": OLD}], [{}], {"shop.test": (None, OLD)}),
        ([{"basic-auth": OLD}], [{"basic-auth": NEW}], {"shop.test": (None, NEW)}),
        ([{"allow": ["10.0.0.0/8"]}], [{"basic-auth": NEW}], {"shop.test": (("10.0.0.0/8",), NEW)}),
        ([{"allow": ["10.0.0.0/8", "::1"]}], [{"allow": ["10.1.0.0/16"]}], {"shop.test": (("10.1.0.0/16",), None)}),
        ([{"allow": ["10.1.0.1"]}], [{"allow": ["0.0.0.0/0"]}], {"shop.test": (("10.1.0.1/32",), None)}),
        ([{"allow": ["10.1.0.1"]}], [{"allow": ["10.1.0.2"]}], {"shop.test": (("0.0.0.0/32",), None)}),
        ([{}, {"path": "/api"}], [{"basic-auth": NEW}], {"shop.test": (None, NEW), "shop.test/api": (None, NEW)}),
        ([{"basic-auth": OLD}, {"path": "/api"}], [{"basic-auth": NEW}, {"path": "/api"}], {"shop.test": (None, NEW)}),
    ],
)
def test_a_request_passes_the_protection_of_both_releases(shop, before, after, during):
    deploy_routes(shop, "v2", *before)
    assert deploy_routes(shop, "v3", *after)[1] == during


def test_the_digest_is_that_of_the_first_release_that_had_one():
    assert sources_digest(BOTH) == sources_digest(BOTH[::-1]) == 1479288925
