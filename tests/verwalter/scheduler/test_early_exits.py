"""A new instance exits in a pause: when the update is rolled back, and that connections keep waiting."""

import copy
from dataclasses import dataclass

import pytest

from tests.verwalter.scheduler.simulated_cluster import answer_to, edit_input, running, settle, simulate

STEP_MS = 500
PORTS = {"web": 8000, "db": 5432, "api": 9000}


@dataclass
class Program:
    """It exits `exits` times, each after `run_s`, and then starts within `start_s`."""

    exits: int = 0
    run_s: float = 1.0
    start_s: float = 1.0
    status: int = 1
    is_briefly_ready: bool = False

    def report(self, age_ms, now):
        run_ms = int(self.run_s * 1000)
        restarts = min(self.exits, age_ms // run_ms)
        uptime_ms = age_ms - restarts * run_ms
        ready_ms = int(self.start_s * 1000)
        is_ready = uptime_ms >= ready_ms and (restarts == self.exits or self.is_briefly_ready)
        state = {"state": "ready" if is_ready else "starting", "since": now - uptime_ms + is_ready * ready_ms}
        if restarts:
            state |= {"restarts": restarts, "exit_status": self.status, "crashed_after_ms": self.status and run_ms}
        return state


class Shop:
    """Every service has a volume. `db` is a database, and `worker` has no port."""

    def __init__(self, after=(), max_wait_s=30, **web):
        self.play = simulate("schema: 1\nroles: {}", "nodes: {n: {count: 1}}")
        self.programs = {}  # by instance name or image
        self.held = []  # in each round in which `web` has no ready instance: whether it is paused
        edit_input(self.play, self._report)
        names = [*PORTS, "worker"]
        daemons = {name: self._daemon(name) for name in names}
        declared = {name: {"networks": ["default"]} for name in names}
        declared["web"] |= {"after": list(after), "publish": ["80:8000"], **web}
        release = {"daemons": daemons, "role": {"daemons": declared}, "pause_max_wait": max_wait_s}
        self.play.runtime["shop"] = {"v1": release}
        settle(self.play)
        self.play.now += 5000

    @staticmethod
    def _daemon(name):
        ports = [f"{PORTS[name]}/tcp"] if name in PORTS else []
        return {"image": f"{name}.v1", "named_volumes": [name], "patient": True, "named_ports": ports}

    def _report(self, document):
        report = document["nodes"]["n1"]["report"]
        report["sandboxes"]["shop"].update(volumes=[*PORTS, "worker"], free_gib=10)
        for (_, name), started in running(self.play).items():
            instance = report["instances"][name]
            service = started.image.partition(".")[0]
            age_ms = max(0, self.play.now - started.since)
            program = self.programs.get(name) or self.programs.get(started.image, Program())
            instance.update(program.report(age_ms, self.play.now))
            if service == "db":
                instance["database"] = "db"
            if service in PORTS and instance["state"] == "ready":
                instance["open_ports"] = {"reachable": [PORTS[service]]}

    @property
    def role(self):
        return self.play.schedule["roles"]["shop"]

    @property
    def service(self):
        return self.play.schedule["network"]["services"]["shop/web"]

    @property
    def failure(self):
        return self.role.get("failed_versions", {}).get("v2", {}).get("reason")

    def deploy(self, **programs):
        release = self.play.runtime["shop"]["v2"] = copy.deepcopy(self.play.runtime["shop"]["v1"])
        for name, program in programs.items():
            release["daemons"][name]["image"] = f"{name}.v2"
            self.programs[f"{name}.v2"] = program
        self.held.clear()
        answer_to(self.play, role="shop", action="start_update", version="v2")

    def run(self, seconds, until=lambda: False):
        """Return the seconds that have passed."""
        began = self.play.now
        while self.play.now - began < seconds * 1000 and not until():
            self.play.now += STEP_MS
            self.play.round()
            if not any(backend.get("ready") for backend in self.service.get("backends", {}).values()):
                self.held.append("pause" in self.service)
        return (self.play.now - began) / 1000

    def finish(self):
        self.run(200, until=lambda: "update" not in self.role)
        assert "update" not in self.role and "pause" not in self.service
        return self.role["version"]


@pytest.mark.parametrize(
    "programs",
    [
        pytest.param({"web": Program(exits=99)}, id="crash"),
        pytest.param({"web": Program(exits=1)}, id="once"),
        pytest.param({"web": Program(exits=99, status=0)}, id="exit with 0"),
        pytest.param({"web": Program(exits=99, run_s=1.5, start_s=0.5, is_briefly_ready=True)}, id="briefly ready"),
    ],
)
def test_the_first_exit_rolls_back_and_connections_wait_throughout(programs):
    shop = Shop(after=["db"])
    shop.deploy(**programs)
    assert shop.run(30, until=lambda: shop.failure) <= 2.5
    assert shop.failure == f"web exited before it was ready, with status {programs['web'].status}"
    assert shop.finish() == "v1"
    assert shop.held and all(shop.held)


def test_a_worker_that_crashes_too_delays_the_rollback_by_one_run():
    shop = Shop()
    shop.deploy(web=Program(exits=99), worker=Program(exits=99))
    assert shop.run(30, until=lambda: shop.failure) <= 3


def test_the_pause_lasts_until_the_successor_has_stayed_up():
    shop = Shop()
    shop.deploy(web=Program(), db=Program(start_s=20))
    shop.run(30, until=lambda: shop.service.get("backends", {}).get("n1", {}).get("ready"))
    assert 2.5 <= shop.run(30, until=lambda: "pause" not in shop.service) <= 3.5


def test_a_late_exit_leaves_the_old_release_its_own_time_to_start():
    shop = Shop(max_wait_s=8)
    shop.deploy(web=Program(exits=99, run_s=6))
    shop.programs["web.v1"] = Program(start_s=5)
    assert shop.finish() == "v1"
    assert len(shop.held) * STEP_MS > 10_000 and all(shop.held)


@pytest.mark.parametrize(
    ("after", "other", "exits", "version"),
    [
        pytest.param([], "db", 5, "v2", id="database"),
        pytest.param(["api"], "api", 5, "v2", id="dependency"),
        pytest.param([], "api", 2, "v2", id="undeclared dependency"),
        pytest.param([], "api", 99, "v1", id="crash beside a server"),
        pytest.param([], "db", 99, "v1", id="crash that outlasts the database's start"),
    ],
)
def test_exits_are_ignored_while_something_that_it_needs_restarts(after, other, exits, version):
    shop = Shop(after)
    shop.deploy(web=Program(exits=exits), **{other: Program(start_s=5)})
    shop.run(4.5)
    assert "web" not in shop.play.schedule["query_metrics"]["shop.health"]
    assert shop.finish() == version
    assert shop.held and all(shop.held)


def test_a_run_that_began_without_its_database_is_ignored_when_it_ends_later():
    shop = Shop(["db"])
    shop.deploy(web=Program(exits=1, run_s=6), db=Program())
    assert shop.finish() == "v2"


@pytest.mark.parametrize(("exits", "version"), [(2, "v2"), (3, "v1")])
@pytest.mark.parametrize(("daemon", "run_s"), [("db", 1), ("web", 3)])
def test_a_database_or_a_long_upgrade_may_resume_twice(daemon, run_s, exits, version):
    shop = Shop(max_wait_s=2)
    shop.deploy(**{daemon: Program(exits=exits, run_s=run_s)})
    assert shop.finish() == version


def test_a_crash_interrupts_no_upgrade_of_another_service():
    shop = Shop()
    shop.deploy(web=Program(exits=99), worker=Program(start_s=8))
    assert shop.run(30, until=lambda: shop.failure) >= 8
    assert shop.finish() == "v1"


def test_a_replica_that_exits_interrupts_no_upgrade_by_another():
    shop = Shop(instances=2)
    shop.programs["shop/web-b.1"] = Program(exits=1)
    shop.deploy(web=Program(start_s=5))
    assert shop.finish() == "v2"
    assert ("n1", "shop/web-b.1") in running(shop.play)


def test_a_service_that_overlaps_may_exit_once():
    shop = Shop(**{"update-order": "start-first"})
    shop.deploy(web=Program(exits=1))
    assert shop.finish() == "v2"
    assert not shop.held
