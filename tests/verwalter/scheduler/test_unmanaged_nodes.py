"""A node whose verwalter is stopped holds up an update, but is no evidence against a release."""

import copy

import pytest

from manor.verwalter.scheduler.simulation import NewVersion
from tests.verwalter.scheduler.simulated_cluster import images
from tests.verwalter.scheduler.watched_project import FIRST, WatchedProject


def project(**daemons):
    first = copy.deepcopy(FIRST)
    first["commands"] = {"migrate": {"image": "migrate"}}
    first["role"]["commands"] = {"migrate": {"after": ["db"]}}
    first["role"]["daemons"].update(daemons)
    first["role"]["update"] = {"up-timeout": "30s"}
    return WatchedProject(first)


def stop_verwalter(shop, host, *, keeps_report):
    """A new leader has no report of the node at all."""
    reports = []

    def edit(document):
        reports.append(document["nodes"][host]["report"] if keeps_report else None)
        document["nodes"][host].update(state="unmanaged", report=reports[0])

    shop.edit = edit


def waits_for(shop):
    return shop.play.schedule["roles"]["shop"]["update"]["waits_for"]


@pytest.mark.parametrize("keeps_report", [True, False])
@pytest.mark.parametrize("host", ["n1", "n3"])
def test_a_rollback_is_not_undone_and_ends_when_the_node_is_back(host, keeps_report):
    shop = project(web={"instances": {"per-node": 1}})
    shop.deploy("v2", "web")
    shop.run(60)
    stop_verwalter(shop, host, keeps_report=keeps_report)
    shop.act("rollback")
    shop.run(200)
    assert waits_for(shop).startswith(f"manor on {host}, where web runs")
    assert "v1" not in shop.state.failed
    shop.edit = lambda _: None
    assert (shop.run(60), shop.state.update) == ("v1", None)
    assert "web.v2" not in images(shop.play)


def test_a_migration_waits_for_the_node_of_its_database_and_not_for_the_database():
    shop = project()
    (host,) = shop.state.place["db"]["a"]
    stop_verwalter(shop, host, keeps_report=False)
    shop.deploy("v2", "web", role={"commands": {"migrate": {"after": ["db"], "before-deploy": True}}})
    shop.run(200)
    assert waits_for(shop).startswith(f"manor on {host}, where db runs")
    shop.edit = lambda _: None
    assert shop.run(60) == "v2"


def test_a_release_that_hangs_on_the_other_nodes_is_still_rolled_back():
    shop = project(web={"instances": {"per-node": 1}})
    shop.play._versions["web.v2"] = NewVersion(role="shop", name="", like="", broken=True)
    stop_verwalter(shop, "n3", keeps_report=True)
    shop.deploy("v2", "web")
    assert (shop.run(100), list(shop.state.failed)) == ("v1", ["v2"])
