"""Migrations and cron jobs run once per occasion and one at a time, through partitions and leader changes."""

import copy
from types import SimpleNamespace

import pytest

from manor.model.schedule_parts import Schedule
from manor.model.views.migrations import pending_jobs
from tests.deploy.compose.unbuilt_release import unbuilt_release
from tests.verwalter.scheduler.simulated_cluster import (
    after,
    answer_to,
    edit_input,
    release,
    role,
    running,
    settle,
    simulate,
    site,
)
from tests.verwalter.scheduler.test_watch import find_problems

MIGRATING = site(3, update="{steps: [{run: migrate}]}")


def cluster(roles):
    """Only a majority may lead. Jobs on the nodes in `play.slow` do not end; those in `play.behind` store nothing."""
    play = simulate(roles)
    play.slow, play.behind, play.late_parent = set(), set(), None

    def edit(document):
        document["partition"]["minority_allowed"] = False
        for host in play.slow:
            for job in document["nodes"][host]["report"]["jobs"].values():
                job["status"] = "running"
        for host, node in document["nodes"].items():
            if host in play.behind or node["state"] != "alive":
                node["report"]["schedule"] = "older"
        if play.late_parent is not None:
            document["parents"].append(play.late_parent)
            document["parent_info"].append({"hash": "late", "timestamp": play.now, "epoch": 0})
            play.late_parent = None

    edit_input(play, edit)
    settle(play)
    return play


def with_cron(options=""):
    return cluster(site(3).replace("migrate: {}", f"migrate: {{schedule: every 1m, timeout: 10m, {options}}}"))


def runs(play):
    """The hosts of all runs so far, in order."""
    return [host for _, host in sorted((at, host) for host, one in play.machines.items() for at in one.jobs.values())]


def cut_off_the_next_run(play):
    before = len(runs(play))
    host = next(runs(play)[-1] for _ in play.rounds(2) if len(runs(play)) > before)
    play.slow, play.machines[host].off_since = {host}, play.now
    return host


def update_to(play, version):
    release(play, version)
    play.act(role="site", action="start_update", version=version)


def test_a_job_starts_only_once_a_majority_has_stored_it():
    play = with_cron()
    play.behind = {"n2", "n3"}
    after(play, 1.2)
    assert runs(play) == []
    play.behind = {"n3"}
    after(play, 0.05)
    assert len(runs(play)) == 1


@pytest.mark.parametrize("ending", ["returns", "is forgotten", "times out"])
def test_a_run_on_a_node_that_seems_dead_holds_up_the_next(ending):
    play = with_cron()
    host = cut_off_the_next_run(play)
    after(play, 5)
    assert runs(play) == [host]
    if ending == "returns":
        play.machines[host].off_since = None
        after(play, 2)
        assert runs(play) == [host], "it is still running"
        play.slow.clear()
    elif ending == "is forgotten":
        play.act(role="_cluster", action="forget_node", node=host)
    after(play, 7.5 if ending == "times out" else 1.5)
    assert len(runs(play)) > 1


def test_a_run_without_a_timeout_is_neither_stopped_nor_repeated():
    play = cluster(site(3).replace("migrate: {}", "migrate: {schedule: every 30m}"))
    play.slow = set(play.machines)
    after(play, 31)
    (host,) = runs(play)
    play.now += 3 * 3_600_000
    (job,) = after(play, 1).outcome.data["jobs"][host]
    assert job["deadline"] > play.now + 365 * 86_400_000

    (problem,) = find_problems(SimpleNamespace(play=play))
    assert problem.message.endswith(f"job migrate has been running on {host} for over an hour")

    play.machines[host].off_since = play.now
    after(play, 2)
    play.now += 50 * 60_000
    after(play, 1)
    assert runs(play) == [host]
    play.now += 10 * 60_000
    after(play, 31)
    assert len(runs(play)) == 2


def test_a_job_for_each_node_goes_on_without_a_dead_one():
    play = with_cron("on: each")
    host = cut_off_the_next_run(play)
    after(play, 2.5)
    assert {name: runs(play).count(name) for name in play.machines} == dict.fromkeys(play.machines, 3) | {host: 1}


def test_a_migration_waits_for_one_that_may_still_be_running():
    play = cluster(MIGRATING)
    update_to(play, "v2")
    host = cut_off_the_next_run(play)
    assert "died meanwhile" in role(after(play, 1))["failed_versions"]["v2"]["reason"]
    update_to(play, "v3")
    assert f"`manor node forget {host}`" in role(after(play, 5))["update"]["waits_for"]
    assert len(runs(play)) == 2
    play.slow, play.machines[host].off_since = set(), None
    assert (role(settle(play))["version"], len(runs(play))) == ("v3", 3)


@pytest.mark.parametrize("is_rolled_back", [False, True])
def test_the_schedule_of_a_deposed_leader_does_not_repeat_a_migration(is_rolled_back):
    play = cluster(MIGRATING)
    update_to(play, "v2")
    deposed = copy.deepcopy(play.round().outcome.data)
    (run,) = deposed["state"]["site"]["runs"].values()
    run["host"] = min(set(play.machines) - {run["host"]})
    assert any(one.outcome.data["state"]["site"]["update"].get("step") for one in play.rounds(1))
    if is_rolled_back:
        play.act(role="site", action="revert")
        settle(play)
    play.late_parent = deposed
    assert (role(after(play, 3))["version"], len(runs(play))) == ("v1" if is_rolled_back else "v2", 2)


def test_the_migration_of_a_reverted_update_does_not_start_late():
    play = cluster(MIGRATING)
    play.behind = {"n2", "n3"}
    update_to(play, "v2")
    after(play, 0.1)
    play.act(role="site", action="revert")
    play.behind = set()
    assert "runs" not in after(play, 2).outcome.data["state"]["site"]
    assert len(runs(play)) == 1


@pytest.mark.parametrize(("drained_minutes", "runs"), [(2, 1), (12, 0)])
def test_a_cron_job_that_is_due_during_a_drain_runs_late_within_its_deadline(drained_minutes, runs):
    play = simulate("schema: 1\nroles: {}", "nodes: {n: {count: 2}}")
    play.runtime["site"] = {
        "v1": {"commands": {"clean": {"image": "app"}}, "role": {"commands": {"clean": {"schedule": "every 20m"}}}}
    }
    after(play, 1)
    for node in play.machines:
        assert answer_to(play, role="_cluster", action="drain_node", node=node)["ok"]

    def state(round):
        return round.outcome.data["state"]["site"]

    before = state(play.round())["cron"]
    assert any(state(round)["cron"] != before for round in play.rounds(21))
    after(play, drained_minutes)
    play.act(role="_cluster", action="active_node", node="n1")
    assert len({id for round in play.rounds(2) for id in state(round).get("runs", ())}) == runs


@pytest.mark.parametrize(("restart", "count"), [("", 1), ("restart: 'no'", 1), ("restart: 'on-failure:2'", 3)])
def test_a_first_migration_that_fails_runs_as_often_as_in_docker(tmp_path, restart, count):
    text = "services: {web: {image: app, depends_on: {seed: {condition: service_completed_successfully}}},"
    play = simulate("schema: 1\nroles: {}")
    play.runtime["shop"] = {"v1": unbuilt_release(tmp_path, f"{text} seed: {{image: app, {restart}}}}}").metadata}
    is_failing = True

    def fail(document):
        for node in document["nodes"].values():
            for job in node["report"]["jobs"].values() if is_failing else ():
                job.update(status="failed", exit=1)

    edit_input(play, fail)
    assert role(after(play, 5), "shop")["given_up"] == {"seed": "failed: exit status 1"}
    assert len(runs(play)) == count and pending_jobs(Schedule(play.schedule), "shop") == ("seed",)

    is_failing = False
    assert answer_to(play, role="shop", action="migrate", version="v1")["ok"]
    assert "given_up" not in role(after(play, 1), "shop")
    assert len(runs(play)) == count + 1 and len(running(play)) == 1
