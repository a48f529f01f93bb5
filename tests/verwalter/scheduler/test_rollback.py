"""Rollback on simulated clusters: where it leads, that it holds, and roles that roll back together."""

import random
import re

import pytest

from manor.config.errors import ManorError
from tests.verwalter.scheduler.simulated_cluster import (
    CLUSTER,
    after,
    answer_to,
    edit_input,
    images,
    release,
    role,
    running,
    settle,
    simulate,
    site,
)


@pytest.mark.parametrize("strategy", ["rolling", "restart", "blue-green"])
@pytest.mark.parametrize("policy", ["manual", "latest", "pin"])
@pytest.mark.parametrize("seed", range(3))
def test_random_deploys_failures_and_rollbacks_follow_a_stack(seed, policy, strategy):
    def roles(pin):
        update = f"{{strategy: {strategy}, up-timeout: 10s, keep-old: 4s}}"
        return site(2, update=update, role=f"version: {f'{{pin: {pin}}}' if policy == 'pin' else policy}")

    rng, play, stack = random.Random(f"{seed}{policy}{strategy}"), simulate(roles("v1")), ["v1"]
    settle(play)
    for number in range(2, 16):
        step, version = rng.choice(["deploy", "deploy", "fail", "abort", "rollback", "by name"]), f"v{number}"
        if step == "rollback":
            assert answer_to(play, role="site", action="rollback")["ok"] == (len(stack) > 1)
            stack = stack[:-1] or stack
        elif step == "by name":
            if len(stack) > 1:
                stack.pop()
                action = rng.choice(["start_update", "force_version"])
                assert answer_to(play, role="site", action=action, version=stack[-1])["ok"]
        else:
            release(play, version, broken=step == "fail")
            play._run = simulate(roles(version))._run
            if policy == "manual":
                play.act(role="site", action="start_update", version=version)
            if step == "abort":
                after(play, rng.uniform(0, 0.12 if strategy == "blue-green" else 0.05))
                assert answer_to(play, role="site", action="rollback")["ok"]
            stack += [version] if step == "deploy" else []
        settle(play)
        now = role(after(play, 0.2))
        assert (now["version"], now["rollback_to"], now.get("update")) == (stack[-1], [None, *stack][-2], None), step
        assert images(play) == {f"site.{stack[-1]}" if len(stack) > 1 else "site.1"}


def deployed(roles, *versions):
    play = simulate(roles)
    settle(play)
    for version in versions:
        release(play, version)
        play.act(role="site", action="start_update", version=version)
        settle(play)
    return play


def test_a_repeated_request_rolls_back_once_and_runs_no_migration():
    play = deployed(site(2, update="{steps: [{run: migrate}]}"), "v2", "v3")
    for minutes in (0.01, 1, 1):
        assert answer_to(play, role="site", action="rollback", version="v2")["ok"]
        after(play, minutes)
    assert images(play) == {"site.v2"}
    assert sum(len(machine.jobs) for machine in play.machines.values()) == 3


def test_a_version_is_rejected_from_the_start_of_its_rollback_unless_that_is_reverted():
    play = deployed(site(2), "v2")
    play.act(role="site", action="rollback")
    assert role(play.round())["failed_versions"]["v2"]["manual"]
    play.act(role="site", action="revert")
    last = role(settle(play))
    assert (last["version"], last["rollback_to"], last.get("failed_versions")) == ("v2", "v1", None)


def test_a_rollback_to_a_deleted_image_is_refused():
    play = deployed(site(2), "v2")
    play.images = {host: {"site.1"} for host in play.machines}
    assert "no node has the image site.1" in answer_to(play, role="site", action="rollback")["error"]


def test_a_reverted_change_of_the_declaration_stays_reverted():
    play = deployed(site(2))
    play._run = simulate(site(2).replace("8080", "8081"))._run
    play.round()
    assert answer_to(play, role="site", action="rollback")["ok"]
    last = after(play, 2)
    assert {one["port"] for one in last.outcome.data["instances"]["site"]["web"]} == {8080}
    assert "was rolled back" in role(last)["info"]["error"]


def report_failures(play, failures, crashing):
    """Answer the health query from a list of times, to which running images in `crashing` add."""

    def evaluate(document):
        failures.extend([play.now] * 2 if images(play) & crashing else [])
        if query := play.schedule["query_metrics"].get("site.health"):
            number, unit = re.search(r"\[(\d+)([sm])\]", query).groups()
            since = play.now - int(number) * {"s": 1000, "m": 60_000}[unit]
            document["metrics"]["site.health"] = [{"labels": {}, "value": sum(at > since for at in failures)}]

    edit_input(play, evaluate)


@pytest.mark.parametrize(("crashing", "expected"), [(set(), "v2"), ({"site.v2"}, "v1")])
def test_a_release_is_not_blamed_for_what_a_returning_node_ran_before_it(crashing, expected):
    play = deployed(site(4))
    after(play, 5)
    report_failures(play, [play.now - 20_000] * 5, crashing)
    release(play, "v2")
    assert answer_to(play, role="site", action="start_update", version="v2")["ok"]
    assert role(settle(play))["version"] == expected


@pytest.mark.parametrize("update", ["{}", """{health: {metric: 'increase(errors{process=~"$new"}[5m])', max: 3}}"""])
@pytest.mark.parametrize(("crashing", "expected"), [({"site.v2"}, "v3"), ({"site.v2", "site.v3"}, "v1")])
def test_a_release_is_judged_by_its_own_failures(update, crashing, expected):
    play = deployed(site(4, update=update))
    report_failures(play, [], crashing)
    for version in ("v2", "v3"):
        release(play, version)
        assert answer_to(play, role="site", action="start_update", version=version)["ok"]
        last = role(settle(play))
    assert last["version"] == expected and "v2" in last["failed_versions"]


TOGETHER = site(2, update="{steps: [{run: migrate}]}").replace(
    "roles:", "roles:\n  worker: {with: [site], update: {up-timeout: 40s}, daemons: {work: {}}}"
)
TWO_ROLES = CLUSTER.replace("{site:", "{worker: {v1: {daemons: {work: {image: worker.1}}}}, site:")


@pytest.mark.parametrize("started", ["site", "worker"])
def test_roles_update_together_after_the_migration_and_roll_back_together(started):
    play = simulate(TOGETHER, TWO_ROLES)
    for version, worker in (("v1", "worker.1"), ("v2", "worker.v2")):
        if version == "v2":
            release(play, "v2")
            release(play, "v2", name="worker")
            play.act(role=started, action="start_update", version="v2")
        settle(play)
        migrated = max(at for machine in play.machines.values() for at in machine.jobs.values()) + 1000
        (instance,) = (one for one in running(play).values() if one.image == worker)
        assert instance.since >= migrated
    assert images(play) == {"site.v2", "worker.v2"}
    play.act(role=started, action="rollback")
    settle(play)
    assert images(play) == {"site.1", "worker.1"}


def test_a_role_that_fails_late_takes_its_partner_back():
    play = simulate(TOGETHER, TWO_ROLES)
    settle(play)
    release(play, "v2")
    release(play, "v2", name="worker", broken=True)
    play.act(role="site", action="start_update", version="v2")
    assert role(after(play, 0.5))["update"]["waits_for"] == "the update of worker"
    assert role(settle(play))["failed_versions"]["v2"]["reason"].startswith("worker failed: no progress")
    assert images(play) == {"site.1", "worker.1"}


def test_a_cycle_of_with_is_refused():
    with pytest.raises(ManorError, match=r"roles.yaml:\d+:\d+: `with` forms a cycle"):
        simulate(TOGETHER.replace("template:", "with: [worker]\n    template:"))


def test_a_rollback_to_a_named_version_skips_those_between_and_runs_no_migration():
    play = deployed(site(2, update="{steps: [{run: migrate}]}"), "v2", "v3", "v4")
    assert not answer_to(play, role="site", action="rollback", version="v2")["ok"]
    assert not answer_to(play, role="site", action="rollback", version="v9", exact=True)["ok"]
    for minutes in (0.01, 1, 1):
        assert answer_to(play, role="site", action="rollback", version="v2", exact=True)["ok"]
        after(play, minutes)
    assert images(play) == {"site.v2"}
    assert sum(len(machine.jobs) for machine in play.machines.values()) == 4
    assert answer_to(play, role="site", action="rollback", version="v4", exact=True)["ok"]
    settle(play)
    assert images(play) == {"site.v4"}


def test_a_rollback_to_an_older_version_that_was_rolled_back_runs_no_migration():
    play = deployed(site(2, update="{steps: [{run: migrate}]}"), "v2", "v3", "v4")
    for version, migrations in (("v2", 4), ("v4", 5), ("v3", 5)):
        assert answer_to(play, role="site", action="rollback", version=version, exact=True)["ok"]
        settle(play)
        assert images(play) == {f"site.{version}"}
        assert sum(len(machine.jobs) for machine in play.machines.values()) == migrations
