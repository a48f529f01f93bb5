"""What becomes of a bad release, for the whole product of fault, data, setting, strategy and change of leader."""

import copy

import pytest

from tests.verwalter.scheduler.simulated_cluster import images
from tests.verwalter.scheduler.test_safe_rollbacks import HANGING, LOOPING, MIGRATED, MIGRATING, SHOP, UNREADABLE, Shop

DATA = {"none": {}, "unchanged": {}, "unobserved": UNREADABLE, "changed": MIGRATED, "working": MIGRATING}
SETTINGS = ("default", "auto", "rollback", "alert", "pause")

# For each kind of data, one letter for each setting.
# R: rolled back or withdrawn. W: awaited. U: awaited, but a fix may replace it. K: kept. P: paused.
FATES = """
fault   strategy      none   unchanged  unobserved  changed  working
crash   overlap       RRRRP  RRRRP      RRRRP       RRRRP    WWWWW
crash   stop-first    RRRRP  RRRRP      RRRRP       KKRKK    WWWWW
crash   volume        -----  RRRRP      RRRRP       KKRKK    WWWWW
hang    overlap       RRRRP  RRRRP      RRRRP       RRRRP    WWWWW
hang    stop-first    RRRRP  RRRRP      RRRRP       KKRKK    WWWWW
hang    volume        -----  RRRRP      UURUU       KKRKK    WWWWW
job     overlap       -----  RRRRP      RRRRP       RRRRP    WWWWW
job     volume        -----  RRRRP      RRRRP       RRRRP    WWWWW
errors  overlap       RRRKK  KRRKK      KKRKK       KKRKK    KKWKK
errors  stop-first    RRRKK  KRRKK      KKRKK       KKRKK    KKWKK
errors  volume        -----  KRRKK      KKRKK       KKRKK    KKWKK
"""
FAULTS = {"crash": LOOPING, "hang": HANGING}
# What a leader of 1.0.0 drops from the state.
LATER_FIELDS = {
    "update": ("awaited_observation", "given_up", "is_overdue"),
    "data_check": ("before", "last_work"),
    "watch": ("awaited_observation", "confirmed_ts"),
}


def cases():
    """`make test` runs two settings of each cell, with changes of leader."""
    for fault, strategy, *cells in map(str.split, FATES.strip().splitlines()[1:]):
        for data, letters in zip(DATA, cells, strict=True):
            for setting, fate in zip(SETTINGS, letters, strict=True):
                is_quick = setting in ("default", "auto" if fault == "errors" else "rollback")
                for changes_leader in (False, True) if fate != "-" else ():
                    marks = () if is_quick and changes_leader else pytest.mark.slow
                    yield pytest.param(fault, strategy, data, setting, changes_leader, fate, marks=marks)


def project(fault, strategy, data, setting):
    release = copy.deepcopy(SHOP)
    declared = release["role"]
    if strategy != "volume":
        release["daemons"]["web"] |= {"named_volumes": [], "patient": False}
    if strategy == "stop-first":
        declared["daemons"]["web"]["update-order"] = "stop-first"
    if data == "none":
        release["daemons"]["db"]["named_volumes"] = []
    if fault != "job":
        release["commands"] = declared["commands"] = {}
    if setting == "pause":
        declared["update"] = {"on-failure": "pause"}
    elif setting != "default":
        release["update_watch"] = {"action": setting}
    return release


class Scene:
    """Edits the leader's input: the release's fault, and now and then a new leader that follows an older one."""

    def __init__(self, shop, fault, changes_leader):
        self._shop = shop
        self._fault = fault
        self._changes_leader = changes_leader
        self._usual = shop.edit
        self._began_at = shop.play.now

    def __call__(self, document):
        self._usual(document)
        if self._fault == "crash" and "web.v2" in images(self._shop.play):
            document["metrics"]["shop.health"] = [{"labels": {}, "value": 4.0}]
        for node in document["nodes"].values() if self._fault == "job" else ():
            for job in node["report"]["jobs"].values():
                job.update(status="failed", exit=1)
        if self._changes_leader and 25_000 <= (self._shop.play.now - self._began_at) % 50_000 < 28_000:
            self._start_leading(document)

    @staticmethod
    def _start_leading(document):
        document["metrics"].clear()
        for node in document["nodes"].values():
            node["report"] = None
        document["parents"] = copy.deepcopy(document["parents"])
        for part, fields in LATER_FIELDS.items():
            for field in fields:
                document["parents"][0]["state"]["shop"].get(part, {}).pop(field, None)


def fate_of(shop):
    role = shop.role
    if "v2" in role.failed_versions:
        assert (role.version, role.update) == ("v1", None) and "web.v2" not in images(shop.play)
        return "R"
    if role.update is None:
        return {"worse": "K", "watching": "W"}[shop.verdict.outcome]
    if role.update.paused:
        return "P"
    assert role.update.kept_because
    if role.given_up:
        return "K"
    return "U" if role.update.awaits_fix else "W"


@pytest.mark.parametrize(("fault", "strategy", "data", "setting", "changes_leader", "fate"), list(cases()))
def test_the_fate_of_a_bad_release(fault, strategy, data, setting, changes_leader, fate):
    shop = Shop(project(fault, strategy, data, setting), failing={"web.v2": 0.5} if fault == "errors" else {})
    if data == "none":
        shop.data = {}
    shop.reported["web.v2"] = FAULTS.get(fault, {})
    shop.edit = Scene(shop, fault, changes_leader)
    shop.deploy_web()
    assert any(shop.state.runs or "web.v2" in images(shop.play) for _ in shop.play.rounds(1))
    shop.data = shop.data | DATA[data]
    shop.run({"hang": 145, "errors": 115}.get(fault, 45))
    assert fate_of(shop) == fate
    assert "safe" not in str(shop.play.schedule["roles"])
