"""No instance of a new release starts before every ingress has the assets of both."""

import copy

import pytest

from manor.model.ingress.assets import AssetSource, sources_digest
from manor.model.schedule_parts import Schedule
from tests.verwalter.scheduler.watched_project import FIRST, WatchedProject

SETTING = "/app/static:/static"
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


def test_an_update_waits_for_each_node_that_keeps_assets(shop):
    applied = {"assets": {"shop/web": sources_digest(BOTH)}}
    report(shop, applied, {"assets": {}}, {"assets": {}, "is_enabled": False})
    deploy(shop, "v2", assets=SETTING)
    shop.run(60)
    assert sources(shop) == {"web": BOTH}, "the release that adds the setting protects the one before it"
    late = list(shop.play.machines)[1]
    assert shop.play.schedule["roles"]["shop"]["update"]["waits_for"] == f"the assets on {late}"
    assert "web.v2" not in images(shop)
    report(shop, applied, applied, {})
    assert shop.run(50) == "v2"
    assert sources(shop) == {"web": BOTH[1:]}


def test_a_node_that_never_gets_them_holds_up_no_update_for_ever(shop):
    report(shop, *[{"assets": {}}] * 3)
    deploy(shop, "v2", assets=SETTING)
    assert shop.run(180) == "v2"


def test_nothing_is_kept_of_a_release_that_removes_the_setting(shop):
    deploy(shop, "v2", assets=SETTING)
    shop.run(60)
    deploy(shop, "v3")
    assert sources(shop) == {"web": BOTH[1:]}
    assert (shop.run(60), sources(shop)) == ("v3", {})
    shop.act("rollback")
    assert sources(shop) == {"web": BOTH[1:]}


def test_nothing_is_kept_during_an_update_that_changes_which_paths_are_protected(shop):
    def deploy_routes(version, *routes, **others):
        web = FIRST["role"]["daemons"]["web"] | {"routes": [{"domain": "shop.test"} | route for route in routes]}
        daemons = FIRST["daemons"] | {"web": {"image": f"web.{version}", "assets": SETTING}}
        shop.deploy(version, daemons=daemons, role={"daemons": FIRST["role"]["daemons"] | {"web": web, **others}})
        during = sources(shop)
        assert shop.run(120) == version
        return len(during.get("web", ()))

    assert deploy_routes("v2", {}) == 2
    assert deploy_routes("v3", {}, {"path": "/static/admin", "allow": ["192.0.2.1"]}) == 0
    assert deploy_routes("v4", {}, {"path": "/static/admin", "allow": ["192.0.2.2"]}) == 2
    assert deploy_routes("v5", {}) == 0
    admin = {"routes": [{"domain": "shop.test", "path": "/static/admin", "allow": ["192.0.2.1"]}]}
    assert deploy_routes("v6", {}, admin=admin) == 0
    assert deploy_routes("v7", {}, admin={}) == 0


def test_the_digest_is_that_of_the_first_release_that_had_one():
    assert sources_digest(BOTH) == sources_digest(BOTH[::-1]) == 1479288925
