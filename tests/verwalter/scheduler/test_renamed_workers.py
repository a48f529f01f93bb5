"""A worker that an update adds starts after the workers that it removes have exited."""

import pytest

from manor.deploy.client.snapshot import ClusterView
from manor.deploy.deployment.plan.planner import make_plan
from manor.deploy.deployment.plan.steps import Wanted
from manor.deploy.deployment.state import read_state
from manor.model.release import ReleaseSpec
from manor.model.schedule_parts import Schedule
from tests.deploy.compose.unbuilt_release import unbuilt_release
from tests.verwalter.scheduler.simulated_cluster import running
from tests.verwalter.scheduler.watched_project import WatchedProject

STOP_FIRST = "deploy: {update_config: {order: stop-first}}"
START_FIRST = "deploy: {update_config: {order: start-first}}"


class Renamed(WatchedProject):
    """A project whose `old` is `new` in v2. Both take their time to exit."""

    def __init__(self, directory, old="", new=None, *, listens=False, exit_s=8, extra="", open_ports=()):
        def release(name, options):
            text = f"services:\n  web: {{image: app}}\n  {name}: {{image: app, restart: always, {options}}}\n{extra}"
            return unbuilt_release(directory, text.replace("NAME", name)).metadata

        self.listens, self.exit_s, self.open_ports = listens, exit_s, open_ports
        self.last_seen = {}
        self.has_overlapped = False
        super().__init__(release("old", old))
        self.play.runtime["shop"]["v2"] = release("new", old if new is None else new)
        self.edit = self._report
        self.run(30)

    def _report(self, document):
        now = self.play.now
        present = {key for key in running(self.play) if key[1].startswith(("shop/old-", "shop/new-"))}
        self.last_seen |= dict.fromkeys(present, now)
        self.last_seen = {key: at for key, at in self.last_seen.items() if now < at + self.exit_s * 1000}
        for host, name in self.last_seen:
            instances = document["nodes"][host]["report"]["instances"]
            reported = instances.setdefault(name, {"state": "stopping", "since": 0, "drained": True})
            reported |= {"overlay_address": "10.1.0.1", "listening": self.listens and reported["state"] == "ready"}
            if reported["listening"] and self.open_ports:
                reported |= {"open_ports": {"reachable": self.open_ports}, "start_ms": 100}
        self.has_overlapped |= len(self.alive) > 1

    @property
    def alive(self):
        return {name.removeprefix("shop/")[:3] for _, name in self.last_seen}

    def change(self, action, **options):
        self.act(action, **options)
        self.run(self.exit_s + 90)
        assert self.state.update is None
        return self.alive


@pytest.mark.parametrize(
    "project",
    [
        {},
        {"old": "scale: 3"},
        {"old": "deploy: {mode: global}"},
        {"old": "expose: [8000]"},
        {"extra": "  flower: {image: app, depends_on: [NAME]}"},
        {"old": f"expose: [9100], {STOP_FIRST}", "listens": True},
        {"old": "scale: 2", "extra": "x-manor: {update: {steps: [{share: 50%, hold: 1s}]}}"},
    ],
    ids=str,
)
def test_a_renamed_worker_never_runs_twice_also_in_a_rollback(tmp_path, project):
    shop = Renamed(tmp_path, **project)
    assert shop.change("start_update", version="v2") == {"new"}
    assert shop.change("rollback") == {"old"}
    assert not shop.has_overlapped


@pytest.mark.parametrize("options", ["", "expose: [8000]"])
def test_a_rename_is_reverted_without_overlap(tmp_path, options):
    shop = Renamed(tmp_path, options)
    shop.act("start_update", version="v2")
    next(True for _ in shop.play.rounds(1) if "new" in shop.alive)
    assert shop.change("revert") == {"old"}
    assert not shop.has_overlapped


def test_a_long_exit_of_the_removed_worker_does_not_fail_the_update(tmp_path):
    shop = Renamed(tmp_path, "stop_grace_period: 5m", "", exit_s=200)
    assert shop.change("start_update", version="v2") == {"new"}
    assert not shop.has_overlapped


def test_a_forced_rename_does_not_overlap(tmp_path):
    shop = Renamed(tmp_path)
    assert shop.change("force_version", version="v2") == {"new"}
    assert not shop.has_overlapped


@pytest.mark.parametrize(
    ("project", "overlaps"),
    [
        ({}, False),
        ({"old": START_FIRST}, True),
        ({"old": "expose: [8000]", "listens": True}, True),
        ({"new": "expose: [6379]"}, True),
    ],
    ids=str,
)
def test_only_workers_wait_and_the_plan_says_so(tmp_path, project, overlaps):
    shop = Renamed(tmp_path, **project)
    old, new = (ReleaseSpec.read(shop.play.runtime["shop"][version]) for version in ("v1", "v2"))
    state = read_state(ClusterView(Schedule(shop.play.schedule), {}), "shop", "v1", old)
    steps = [step.describe() for step in make_plan(state, Wanted(release=new)).services]
    assert ("add new" if overlaps else "add new (stop-first)") in steps
    assert shop.change("start_update", version="v2") == {"new"}
    assert shop.has_overlapped is overlaps


def test_a_service_with_a_volume_is_renamed_while_another_is_replaced(tmp_path):
    """The removed service is down, so it may excuse a failed start of the other. It has no new instances to judge."""
    other = (
        "  other: {image: app, environment: {PEER: NAME}, ports: ['8032:80'], volumes: ['b:/b']}\nvolumes: {a: , b: }"
    )
    shop = Renamed(tmp_path, "ports: ['8031:80'], volumes: ['a:/a']", listens=True, extra=other, open_ports=[80])
    shop.play.runtime["shop"]["v2"]["daemons"]["other"]["image"] = "other.v2"
    assert shop.change("start_update", version="v2") == {"new"}
    assert not shop.has_overlapped
