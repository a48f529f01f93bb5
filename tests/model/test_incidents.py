"""One incident is one problem for people, while programs still see every kind."""

import msgspec
import pytest

from manor.cli.nodes import status
from manor.deploy.client.problems import group_problems
from tests.model.test_problems import MINUTE, NOW, OLD, World


def judge(world):
    world.judge()
    world.state["site"]["watch"]["verdict"]["service"] = "web"


def fail_requests(world):
    world.serve(ok=20, error=40)


def crash(world):
    world.web["n1"].update(state="failing", since=NOW, crash_loop=True, restarts=9, error="exit 1")


def fail_checks(world):
    for instance in world.web.values():
        instance.update(state="starting", since=NOW - MINUTE, error="unhealthy")


def keep_update(world):
    world.update({}, overdue="web", kept_because="the schema changed")


def roll_back(world, at=NOW, **failure):
    world.site["failed_versions"] = {"v3": {"reason": "it failed", **failure}}
    world.state["site"] = {"version_ts": 1, "failed": {"v3": {"ts": at, "reason": ""}}}


def kill_node(world, at=NOW):
    world.nodes["n2"]["state"] = "dead"
    world.state.setdefault("_cluster", {})["died"] = {"n2": at}


def strand_database(world):
    kill_node(world, at=NOW - 10 * MINUTE)
    world.site.update(
        unplaced={"db": 1}, volume_waits={"db": {"cause": "node_dead", "volume": "site/data", "node": "n2"}}
    )


def lose_majority(world):
    world.status.update(leader=None, partition={"total": 3, "majority": False})


def world_after(*events):
    world = World()
    for event in events:
        event(world)
    world.look()
    return world


def printed_problems(world):
    overview = {"leader": "n1", "nodes": {}, "roles": {}, "measured": {}}
    overview["wrong"] = [problem.message for problem in world.problems]
    overview["problems"] = msgspec.to_builtins(world.problems)
    lines = list(status.describe(overview))
    return lines[: lines.index("")]


# The events, how many problems the API lists, and the kinds that each incident shows.
CASES = {
    "a release serves errors": ([judge, fail_requests], 2, ["release_worse"]),
    "a release crashes": ([judge, crash, fail_requests], 4, ["release_worse crash_loop"]),
    "a crash loop": ([crash, fail_requests], 3, ["crash_loop"]),
    "an unhealthy release stays": ([fail_checks, keep_update, fail_requests], 3, ["update_stuck"]),
    "an outage outranks its rollback": ([fail_checks, roll_back], 2, ["not_ready update_rolled_back"]),
    "a migration fails": ([roll_back, lambda w: w.run_job("n1", NOW, 1)], 2, ["update_rolled_back job_failed"]),
    "a node dies": ([World.miss_backup, kill_node, fail_requests], 3, ["node_dead requests_failing backup_late"]),
    "a database's node dies": ([strand_database, crash], 4, ["node_dead unplaceable crash_loop"]),
    "a death causes a rollback": (
        [kill_node, lambda w: roll_back(w, dead_nodes=["n2"])],
        2,
        ["node_dead update_rolled_back"],
    ),
    "most nodes die": ([kill_node, lose_majority], 3, ["no_leader minority node_dead"]),
    "an old death is apart": ([lambda w: kill_node(w, OLD), fail_requests], 2, ["node_dead", "requests_failing"]),
    "an old rollback is apart": ([lambda w: roll_back(w, OLD), crash], 3, ["crash_loop", "update_rolled_back"]),
    "a crash elsewhere is apart": ([kill_node, crash], 3, ["node_dead", "crash_loop"]),
    "a bad release is apart": ([strand_database, judge], 3, ["node_dead unplaceable", "release_worse"]),
    "a full disk is apart": ([crash, lambda w: w.measure("disk", 0.99)], 3, ["crash_loop", "disk_full"]),
}


@pytest.mark.parametrize(("events", "listed", "shown"), CASES.values(), ids=CASES)
def test_problems_are_grouped_by_incident(events, listed, shown):
    world = world_after(*events)
    incidents = group_problems(world.problems)
    assert [" ".join(problem.kind for problem in (lead, *parts)) for lead, parts in incidents] == shown
    assert len(world.problems) == listed
    assert sum(line.startswith("!") for line in printed_problems(world)) == len(shown)


def test_a_release_that_serves_errors_has_one_count_and_says_why_it_stays():
    message, remedy = printed_problems(world_after(judge, fail_requests))
    assert message == "! site: v2 is worse than v1: web now fails 67% of its requests with a server error"
    assert "not rolled back, because it ran migrate" in remedy


def test_a_dead_node_keeps_the_advice_on_its_volumes():
    message, _, part, remedy = printed_problems(world_after(strand_database))
    assert (message, part) == ("! n2 is dead", "  - site: 1 instance of db cannot be placed")
    assert remedy.startswith("      Start n2.")


def test_a_part_without_its_lead_is_shown():
    _, part = world_after(judge, fail_requests).problems
    assert group_problems([part]) == [(part, [])]


def test_a_waiting_job_suggests_a_command_that_can_be_typed():
    jobs = {"clean": {"waits_for_node": "n2"}, "mail": {"unplaced_reason": "no room"}}
    world = world_after(lambda w: w.site.update(jobs=jobs))
    assert [problem.command for problem in world.problems] == ["manor node forget n2", "manor ps -p site"]
