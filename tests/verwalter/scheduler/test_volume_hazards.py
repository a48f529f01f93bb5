"""The scheduler does not take data away from a service, or a password from a route, unless an operator has agreed."""

import copy
import io
import os
import sys

import pytest

from manor.cli import verwalter_ctl as ctl
from manor.http.client import Client
from manor.verwalter.scheduler.simulation import NewVersion
from tests.verwalter.scheduler.simulated_cluster import answer_to
from tests.verwalter.scheduler.test_watch import HALF, problems, report
from tests.verwalter.scheduler.watched_project import FIRST, WatchedProject

OUTDATED = "`db` would start on the volume `old` at /data instead of the volume `new`, which has its current data"
OPENED = "shop.test would be served without its password"


def mounting(volume, image="db.v2", path="/data"):
    return {"image": image, "named_volumes": [volume], "volume_mounts": {path: {"volume": volume}}}


@pytest.fixture
def shop():
    first = copy.deepcopy(FIRST)
    first["daemons"]["db"] = mounting("old", "db.v1")
    first["role"]["update"] = {"up-timeout": "30s"}
    shop = WatchedProject(first)
    shop.play._versions["broken"] = NewVersion(role="shop", name="", like="", broken=True)

    def report_volumes(document):
        pins = shop.play.schedule["state"]["_cluster"]["volumes"]
        for host, node in document["nodes"].items():
            own = [key.removeprefix("shop/") for key, pin in pins.items() if pin["host"] == host]
            node["report"]["sandboxes"]["shop"]["volumes"] = own

    shop.edit = report_volumes
    return shop


def deploy(shop, daemons, **keys):
    shop.deploy("v2", daemons=shop.play.runtime["shop"]["v1"]["daemons"] | daemons, **keys)
    return shop.run(120)


def databases(shop):
    instances = (item for machine in shop.play.machines.values() for item in machine.instances.items())
    return [instance.image for name, instance in instances if name.startswith("shop/db")]


@pytest.mark.parametrize("update", [{}, {"on-failure": "pause", "pause-limit": "20s"}])
def test_a_failed_update_is_paused_once_a_service_has_served_on_another_volume(shop, update):
    deploy(shop, {"db": mounting("new"), "web": {"image": "broken"}}, role={"update": {"up-timeout": "30s"} | update})
    assert f"it is not rolled back, because {OUTDATED}" in shop.state.update.reason
    assert databases(shop) == ["db.v2"]
    assert "update_stuck" in problems(shop)
    assert OUTDATED in answer_to(shop.play, role="shop", action="rollback", accepted_hazards=[])["error"]
    shop.act("rollback")
    assert (shop.run(60), databases(shop)) == ("v1", ["db.v1"])


def test_a_fix_can_follow_on_the_new_mounts(shop):
    deploy(shop, {"db": mounting("old", path="/moved"), "web": {"image": "broken"}})
    assert "`manor rollback -p shop` rolls back anyway; or deploy a fix" in shop.state.update.reason
    shop.deploy("v3", "web", daemons=copy.deepcopy(shop.play.runtime["shop"]["v2"]["daemons"]))
    assert (shop.run(60), databases(shop)) == ("v3", ["db.v2"])


def test_an_update_that_an_operator_has_paused_is_not_replaced(shop):
    shop.deploy("v2", daemons=FIRST["daemons"] | {"db": mounting("new"), "web": {"image": "broken"}})
    shop.run(25)
    shop.act("pause")
    shop.play.runtime["shop"]["v3"] = shop.play.runtime["shop"]["v2"]
    assert (
        "an update to v2 is running" in answer_to(shop.play, role="shop", action="start_update", version="v3")["error"]
    )


def test_a_rollback_is_undone_by_naming_the_version_that_it_leaves(shop):
    deploy(shop, {"web": {"image": "web.v2"}})
    shop.act("rollback")
    shop.act("rollback", version="v2", exact=True)
    assert (shop.run(60), shop.state.update, shop.state.failed) == ("v2", None, {})


def test_a_service_that_has_served_and_then_failed_keeps_its_volume(shop):
    shop.deploy("v2", daemons=FIRST["daemons"] | {"db": mounting("new"), "web": {"image": "broken"}})
    shop.run(25)
    report_volumes = shop.edit

    def fail(document):
        report_volumes(document)
        report(document, "shop/db", "failed")

    shop.edit = fail
    shop.run(5)
    assert OUTDATED in shop.state.update.reason


@pytest.mark.parametrize(
    "daemons",
    [
        {"db": mounting("new", "broken")},
        {"db": mounting("old"), "web": {"image": "broken"}},
        {"cache": mounting("new", "cache"), "web": {"image": "broken"}},
    ],
    ids=["never served", "same volume", "added service"],
)
def test_other_failed_updates_are_rolled_back(shop, daemons):
    assert (deploy(shop, daemons), shop.state.update, databases(shop)) == ("v1", None, ["db.v1"])


@pytest.mark.parametrize(("volume", "version", "kept_because"), [("new", "v2", OUTDATED), ("old", "v1", None)])
def test_a_watch_alerts_instead_of_returning_to_an_outdated_volume(shop, volume, version, kept_because):
    deploy(shop, {"db": mounting(volume), "web": {"image": "web.v2"}}, update_watch={"action": "rollback"})
    shop.failing = HALF
    assert (shop.run(120), shop.verdict.kept_because) == (version, kept_because)


def test_an_automatic_update_to_an_earlier_release_waits_for_an_operator(shop):
    deploy(shop, {"db": mounting("new")})
    shop.act("auto_update", on=True)
    del shop.play.runtime["shop"]["v2"]
    assert (shop.run(60), databases(shop)) == ("v2", ["db.v2"])
    assert "would start on the volume `old`" in shop.state.update.reason
    shop.act("resume")
    assert (shop.run(60), databases(shop)) == ("v1", ["db.v1"])


@pytest.mark.parametrize("action", ["rollback", "start_update", "force_version"])
def test_a_client_that_can_ask_must_accept_the_hazards(shop, action):
    deploy(shop, {"db": mounting("new")})
    for accepted in (True, [], ["another hazard"]):
        refusal = answer_to(shop.play, role="shop", action=action, version="v1", accepted_hazards=accepted)
        assert (refusal["ok"], shop.state.version, shop.state.update) == (False, "v2", None)
    assert [hazard.partition(";")[0] for hazard in refusal["hazards"]] == [OUTDATED]
    shop.act(action, version="v1", accepted_hazards=refusal["hazards"])
    assert shop.run(60) == "v1"


@pytest.mark.parametrize("action", ["rollback", "start_update", "force_version"])
def test_a_client_that_cannot_ask_is_told_the_hazards(shop, action):
    deploy(shop, {"db": mounting("new")})
    response = answer_to(shop.play, role="shop", action=action, version="v1")
    assert response["ok"] and f"; warning: {OUTDATED}" in response["message"]
    assert shop.run(60) == "v1"


@pytest.mark.parametrize(("volume", "hazards"), [("old", [OUTDATED]), ("new", [])])
def test_a_forced_version_is_compared_with_what_has_served_in_the_update(shop, volume, hazards):
    deploy(shop, {"db": mounting("new"), "web": {"image": "broken"}})
    first = shop.play.runtime["shop"]["v1"]
    shop.play.runtime["shop"]["v1.5"] = first | {"daemons": first["daemons"] | {"db": mounting(volume)}}
    response = answer_to(shop.play, role="shop", action="force_version", version="v1.5", accepted_hazards=[])
    assert [hazard.partition(";")[0] for hazard in response.get("hazards", ())] == hazards
    assert response["ok"] == (not hazards)


@pytest.mark.parametrize(
    ("words", "typed", "version"),
    [
        ("rollback", None, "v2"),
        ("rollback --yes", None, "v1"),
        ("rollback --strict", None, "v2"),
        ("rollback", "y", "v1"),
        ("rollback", "", "v2"),
        ("rollback --yes", "", "v1"),
        ("start v1", "n", "v2"),
        ("force v1", "n", "v2"),
    ],
)
def test_verwalter_ctl_asks_on_a_terminal_and_refuses_a_script(shop, monkeypatch, capsys, words, typed, version):
    deploy(shop, {"db": mounting("new")})
    monkeypatch.setattr(Client, "send_action", lambda _, action: answer_to(shop.play, **action))
    monkeypatch.setenv("VERWALTER_TOKEN", "test.token")
    monkeypatch.delenv("CI", raising=False)
    monkeypatch.setattr(os, "isatty", lambda _: typed is not None)
    monkeypatch.setattr(sys, "stdin", io.StringIO(typed))
    status = ctl.main(["update", "shop", *words.split()])
    assert "".join(capsys.readouterr()).count(OUTDATED) == 1
    assert (status, shop.run(60)) == (int(version == "v2"), version)


def deploy_password(shop, **keys):
    """Serve a domain openly in v2, and with a password in v3."""
    for version, options in (("v2", {}), ("v3", {"basic-auth": {"me": "{SHA}" + "a" * 27 + "="}})):
        web = FIRST["role"]["daemons"]["web"] | {"routes": [{"domain": "shop.test"} | options]}
        shop.deploy(version, "web", role={"daemons": FIRST["role"]["daemons"] | {"web": web}}, **keys)
        assert shop.run(120 if options else 600) == version


@pytest.mark.parametrize(
    ("action", "fields"),
    [
        ("rollback", {}),
        *((action, {"accepted_hazards": []}) for action in ("rollback", "start_update", "force_version")),
    ],
)
def test_a_return_to_a_release_without_the_password_must_be_accepted(shop, action, fields):
    deploy_password(shop)
    refusal = answer_to(shop.play, role="shop", action=action, version="v2", **fields)
    assert [hazard.partition(";")[0] for hazard in refusal["hazards"]] == [OPENED]
    assert (shop.state.version, shop.state.update) == ("v3", None)
    shop.act(action, version="v2", accepted_hazards=refusal["hazards"])
    assert shop.run(120) == "v2"


def test_a_watch_alerts_instead_of_removing_a_password(shop):
    deploy_password(shop, update_watch={"action": "rollback"})
    shop.failing = {"web.v3": 0.5}
    assert (shop.run(120), shop.verdict.kept_because) == ("v3", OPENED)
