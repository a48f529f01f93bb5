"""`roles.yaml` on simulated clusters: counts, autoscaling, placement and updates."""

from __future__ import annotations

import itertools
import json
import pkgutil
from typing import Any

import pytest

from manor.config.errors import ManorError
from manor.model.declaration import Autoscale, parse_speed, read_declaration
from manor.model.role_state import Parent, Scaling, merge_cluster, merge_role
from manor.model.schedule import hash_of
from manor.model.versions import read_releases
from manor.verwalter.scheduler.engines import SchedulerLoadFailed
from manor.verwalter.scheduler.roles.autoscaling import scale
from manor.verwalter.scheduler.simulation import SimulatedRound
from tests.verwalter.scheduler.simulated_cluster import (
    CLUSTER,
    after,
    answer_to,
    changes,
    counts,
    edit_input,
    role,
    simulate,
    site,
    total,
)


def test_instances_are_spread_and_move_only_when_a_node_is_dead() -> None:
    play = simulate(site(5), events="- {at: 30s, kill: n2}\n- {at: 90s, back: n2}\n")
    first = play.round()
    assert sorted(total for host in counts(first).values() for total in host.values()) == [1, 2, 2]
    after(play, 0.1)
    quiet = set()
    for _ in range(100):
        play.now += 100
        quiet.add(hash_of(play.round().outcome.data))
    assert len(quiet) == 1, "rounds in which nothing happens give one schedule"
    suspected = after(play, 0.3)
    assert total(suspected) == 5
    assert counts(suspected)["n2"], "a suspect keeps what it has"
    dead = after(play, 0.5)
    assert "n2" not in counts(dead)
    assert sorted(total for host in counts(dead).values() for total in host.values()) == [2, 3]
    back = after(play, 1.0)
    assert {host: sum(entries.values()) for host, entries in counts(back).items() if entries} == {
        host: sum(entries.values()) for host, entries in counts(dead).items()
    }


def test_a_dead_node_is_returning_until_it_can_be_given_its_instances_back():
    play, seen = simulate(site("{per-node: 1}")), {}
    edit_input(play, lambda document: document["nodes"]["n2"].update(seen))
    after(play, 0.1)
    for node, returning, placed in [
        ({"state": "unmanaged"}, None, True),
        ({"state": "dead"}, None, False),
        ({"state": "unmanaged"}, ["n2"], False),
        ({"state": "suspect"}, ["n2"], False),
        ({"report": None}, ["n2"], False),
        ({}, None, True),
    ]:
        seen = node
        round = play.round()
        assert round.outcome.data["state"].get("_cluster", {}).get("returning") == returning, node
        assert bool(counts(round).get("n2")) == placed, node


@pytest.mark.parametrize(
    ("strategy", "states", "placed"),
    [
        ("rolling", {"web-a.0": "ready", "web-a.1": "ready"}, 2),
        ("restart", {"web-a.0": "ready", "web-a.1": "ready"}, 2),
        ("restart", {"web-a.1": "ready"}, 2),
        ("restart", {"web-a.0": "ready", "web-a.1": "stopping"}, 1),
        ("restart", {"web-a.0": "ready", "web-a.2": "ready"}, 1),
    ],
)
def test_a_node_that_was_only_silent_keeps_what_no_other_could_take(strategy, states, placed):
    play, seen = simulate(site(2, "placement: {require: [host=n2]}", update=f"{{strategy: {strategy}}}")), {}
    edit_input(play, lambda document: document["nodes"]["n2"].update(seen))
    assert counts(after(play, 1))["n2"] == {"web-a": 2}
    report = play._input()["nodes"]["n2"]["report"]
    seen = {"state": "dead"}
    assert total(after(play, 1)) == 0
    instances = {f"site/{name}": report["instances"]["site/web-a.0"] | {"state": states[name]} for name in states}
    seen = {"report": report | {"instances": instances}}
    assert counts(play.round())["n2"] == {"web-a": placed}


def test_who_does_not_answer_is_not_asked_long_before_it_is_dead() -> None:
    play = simulate(site(3), events="- {at: 30s, kill: n2}\n")
    after(play, 0.49)
    for round in play.rounds(0.15):
        asked = {one["node"]: one["ready"] for one in round.outcome.data["instances"]["site"]["web"]}
        if round.at_ms >= 33_000:
            assert asked == {"n1": True, "n2": False, "n3": True}
            break
    else:
        pytest.fail("no round when the node became suspect")


def test_a_process_is_configured_by_the_file_of_its_name() -> None:
    said = {"daemons": {"web": {"image": "a"}, "old": {"image": "a", "config": "/config/web.yaml"}}}
    found = read_releases({"v1": said}).usable["v1"]
    assert {name: one.config for name, one in found.daemons.items()} == {
        "web": "/config/web.yaml",
        "old": "/config/web.yaml",
    }


def test_autoscale_as_worked_in_the_documents() -> None:
    def steps(options: Autoscale, count: int, load: float | None, seconds: int) -> list[tuple[int, int]]:
        state, found = Scaling(count=count), []
        for at in range(0, seconds, 5):
            before, state = state.count, scale(options, state, load, 1_000_000 + 1000 * at)
            if state.count != before:
                found.append((at, state.count))
        return found

    grows = Autoscale(metric="", target=100, min=2, max=20, grow=parse_speed("3 per 10s"))
    assert steps(grows, 4, 950, 60) == [(0, 7), (5, 8), (10, 10)]
    shrinks = Autoscale(metric="", target=100, min=2, max=20, decline=parse_speed("1 per 60s"), decline_delay=300)
    found = steps(shrinks, 10, 300, 1200)
    assert [count for _, count in found] == [9, 8, 7, 6, 5, 4, 3]
    assert found[0][0] == 300
    assert {later - earlier for (earlier, _), (later, _) in itertools.pairwise(found)} == {60}
    assert steps(grows, 4, None, 600) == []


def test_autoscale_asks_for_its_metric_and_follows_it() -> None:
    autoscale = "{autoscale: {metric: 'sum(load)', target: 10, min: 2, max: 9}}"
    play = simulate(site(autoscale), events="- {at: 10s, load: {query: site.web.scale, value: 55}}\n")
    first = play.round()
    assert first.outcome.data["query_metrics"]["site.web.scale"] == "sum(load)"
    assert total(first) == 2
    assert total(after(play, 0.5)) == 6


def test_who_gives_the_count_back_to_the_metric_loses_no_instance_at_once() -> None:
    """The count of before the operator's used to be back in the same round, and the load soon asked for more again."""
    autoscale = "{autoscale: {metric: 'sum(load)', target: 10, min: 2, max: 9}}"
    play = simulate(site(autoscale), events="- {at: 10s, load: {query: site.web.scale, value: 25}}\n")
    assert total(after(play, 0.3)) == 3
    assert answer_to(play, role="site", action="scale", daemon="web", count=6)["ok"]
    after(play, 0.5)
    assert answer_to(play, role="site", action="scale", daemon="web", count="auto")["ok"]
    assert {total(round) for round in play.rounds(4.9)} == {6}
    assert total(after(play, 3)) == 3


def test_a_rolling_update_keeps_its_promises() -> None:
    play = simulate(
        site(10, update="{batch: 2, max-surge: 1}"), events="- {at: 20s, version: {role: site, name: v2, like: v1}}\n"
    )
    after(play, 0.4)
    assert answer_to(play, role="site", action="start_update", version="v2")["ok"]
    seen = set()
    for round in play.rounds(5):
        assert 10 <= total(round) <= 11
        assert round.ready["site/web"] >= 10
        seen.add(total(round, "-b"))
        if "update" not in role(round):
            break
    assert role(round)["version"] == "v2"
    assert total(round, "-b") == 10
    assert seen == set(range(1, 11)), "one more than wanted is the most, so they come one by one"


def test_a_canary_that_fails_is_taken_back_and_not_tried_again() -> None:
    health = "health: {metric: 'errors{process=~\"$new\"}', max: 3}"
    update = f"{{steps: [{{share: 5%, hold: 1m}}], {health}}}"
    play = simulate(
        site(20, update=update, role="version: latest"),
        events="- {at: 20s, version: {role: site, name: v2, like: v1, failures: 5}}\n",
    )
    most = 0
    for round in play.rounds(3):
        most = max(most, total(round, "-b"))
    assert most == 1, "5 % of 20"
    assert total(round, "-a") == 20
    assert role(round)["version"] == "v1"
    assert list(role(round)["failed_versions"]) == ["v2"]
    assert "update" not in role(round), "auto-update does not try it again"


def test_blue_green_switches_at_once_and_back() -> None:
    play = simulate(
        site(4, update="{strategy: blue-green}"), events="- {at: 20s, version: {role: site, name: v2, like: v1}}\n"
    )
    after(play, 0.4)
    assert answer_to(play, role="site", action="start_update", version="v2")["ok"]
    asked = [one.outcome.data["instances"]["site"]["web"] for one in play.rounds(0.3)]
    assert all(sum(element["count"] for element in elements) == 4 for elements in asked), "one side or the other"
    active = {node["roles"]["site"]["active"] for node in play.schedule["nodes"].values()}  # type: ignore[index]
    assert active == {"b"}
    old = {
        (host, name): one.since for host, machine in play.machines.items() for name, one in machine.instances.items()
    }
    assert answer_to(play, role="site", action="revert")["ok"]
    round = play.round()
    assert {node["roles"]["site"]["active"] for node in round.outcome.data["nodes"].values()} == {"a"}
    new = {
        (host, name): one.since for host, machine in play.machines.items() for name, one in machine.instances.items()
    }
    assert all(new[name] == since for name, since in old.items() if name in new), "nothing was started anew"
    assert sum("web-a" in name for _, name in new) == 4


def test_a_long_pause_ends_by_going_back() -> None:
    play = simulate(
        site(4, update="{pause-limit: 5m}"), events="- {at: 20s, version: {role: site, name: v2, like: v1}}\n"
    )
    after(play, 0.4)
    assert answer_to(play, role="site", action="start_update", version="v2")["ok"]
    assert answer_to(play, role="site", action="pause")["ok"]
    waiting = after(play, 4)
    assert role(waiting)["update"]["paused"]
    done = after(play, 3)
    assert role(done)["version"] == "v1"
    assert total(done, "-a") == 4


def test_a_version_that_never_comes_up_is_turned_back() -> None:
    play = simulate(site(8), events="- {at: 20s, version: {role: site, name: v2, like: v1, broken: true}}\n")
    after(play, 0.4)
    assert answer_to(play, role="site", action="start_update", version="v2")["ok"]
    for round in play.rounds(4):
        assert total(round, "-b") <= 2, "never beyond its first batch"
        assert round.ready["site/web"] >= 8
    failed = role(round)["failed_versions"]["v2"]
    assert failed["reason"].startswith("no progress within 120 s; waited for ")
    assert failed["reason"].endswith(": it is broken"), "what the node says of it"
    assert failed["entries"] == ["web-b"]
    assert (role(round)["version"], total(round, "-a")) == ("v1", 8)


def test_a_timeout_names_the_instance_that_was_too_slow() -> None:
    release = "- {at: 20s, version: {role: site, name: v2, like: v1}}\n"
    play = simulate(site(3, update="{up-timeout: 10s}"), CLUSTER + "start-time: 30s\n", release)
    after(play, 1)
    assert answer_to(play, role="site", action="start_update", version="v2")["ok"]
    (host,) = (host for host, entries in counts(after(play, 0.1)).items() if entries.get("web-b"))
    reason = role(after(play, 1))["failed_versions"]["v2"]["reason"]
    assert reason == f"no progress within 10 s; waited for web of v2 to become ready; {host}: web.0 is starting"


def test_a_first_version_that_never_came_up_holds_up_no_other() -> None:
    """Its entries were kept beside the new ones, and lithos refused them all together."""
    events = "".join(
        f"- {{at: {at}, version: {{role: site, name: {name}, like: v1, broken: {is_broken}}}}}\n"
        for at, name, is_broken in (("0s", "v1", "true"), ("20s", "v2", "true"), ("20s", "v3", "false"))
    )
    play = simulate(site(3), events=events)
    assert total(after(play, 0.5)) == 3
    for version in ("v2", "v3"):
        assert answer_to(play, role="site", action="start_update", version=version)["ok"]
        following = after(play, 0.5)
        assert (role(following)["version"], total(following)) == (version, 3), "and nothing of the one before"
    assert following.ready["site/web"] == 3


def test_the_way_back_to_a_version_that_never_came_up_is_no_trap() -> None:
    """It has no end, and every other version was refused until then."""
    versions = "".join(
        f"- {{at: 20s, version: {{role: site, name: {name}, like: v1, broken: {is_broken}}}}}\n"
        for name, is_broken in (("v2", "true"), ("v3", "true"), ("v4", "false"))
    )
    play = simulate(site(3), events=versions)
    after(play, 0.4)
    assert answer_to(play, role="site", action="start_update", version="v4")["ok"]
    while total(play.round(), "-a") == 3:
        play.now += 1_000
    assert answer_to(play, role="site", action="revert")["ok"]
    assert "a rollback to v1 is running" in answer_to(play, role="site", action="start_update", version="v3")["error"]
    after(play, 1)
    assert answer_to(play, role="site", action="force_version", version="v2")["ok"]
    after(play, 0.5)
    assert answer_to(play, role="site", action="start_update", version="v3")["ok"]
    after(play, 3)
    assert answer_to(play, role="site", action="start_update", version="v4")["ok"]
    assert role(after(play, 2))["version"] == "v4"


def test_steps_run_commands_and_wait_for_people() -> None:
    update = "{steps: [{run: migrate}, {share: 20%, hold: manual}]}"
    play = simulate(site(5, update=update), events="- {at: 20s, version: {role: site, name: v2, like: v1}}\n")
    first = play.round()
    assert total(first) == 0, "a new site needs its `migrate` first"
    assert [job["command"] for jobs in first.outcome.data["jobs"].values() for job in jobs] == ["migrate"]
    assert total(after(play, 0.4)) == 5
    assert answer_to(play, role="site", action="start_update", version="v2")["ok"]
    (jobs,) = (jobs for jobs in play.schedule["jobs"].values() if jobs)  # type: ignore[index]
    assert len(jobs) == 1
    assert not any("web-b" in node["roles"]["site"]["daemons"] for node in play.schedule["nodes"].values())  # type: ignore[index]
    assert "holding" not in role(play.round())["update"]
    holding = after(play, 2)
    assert total(holding, "-b") == 1
    assert role(holding)["update"]["holding"]
    assert answer_to(play, role="site", action="proceed")["ok"]
    assert total(after(play, 1), "-b") == 5


def test_first_commands_that_fail_are_tried_again_soon_at_first() -> None:
    play = simulate(site(2, update="{steps: [{run: migrate}, {share: 20%}]}"))
    decide, begun = play._run, dict[str, int]()

    def fail_until_the_database_is_there(document: dict[str, Any], explain: bool) -> Any:
        for node in document["nodes"].values():
            for id, job in node["report"]["jobs"].items():
                begun.setdefault(id, job["started"])
                if job["status"] == "done" and list(begun).index(id) < 4:
                    job["status"] = "failed"
        return decide(document, explain)

    play._run = fail_until_the_database_is_there
    assert total(after(play, 2)) == 2
    pauses = [round((later - earlier) / 1000) for earlier, later in itertools.pairwise(sorted(begun.values()))]
    assert pauses == [2, 4, 8, 10]


def test_a_changed_variable_rolls_out_as_a_version_does() -> None:
    play = simulate(site(6))
    after(play, 0.3)
    play._run = simulate(site(6).replace("8080", "8081"))._run
    started = False
    for round in play.rounds(1):
        assert round.ready["site/web"] >= 6
        started |= "update" in role(round)
    assert started
    ports = {one["port"] for one in round.outcome.data["instances"]["site"]["web"]}
    assert (ports, total(round)) == ({8081}, 6)


def test_a_changed_template_goes_from_node_to_node() -> None:
    """It used to come to all nodes at once, and all instances restarted together."""

    def templates(round: SimulatedRound) -> list[str]:
        data = round.outcome.data
        return [node["roles"]["site"].get("template", role(round)["template"]) for node in data["nodes"].values()]

    play = simulate(site(6))
    after(play, 0.3)
    play._run = simulate(site(6).replace("site/v1", "site/v2"))._run
    seen = [templates(round).count("site/v2") for round in play.rounds(1)]
    assert sorted(set(seen)) == [1, 2, 3] and seen == sorted(seen)
    assert not any("template" in node["roles"]["site"] for node in play.round().outcome.data["nodes"].values())


def test_nodes_without_the_image_get_nothing_new() -> None:
    play = simulate(site(6), events="- {at: 20s, version: {role: site, name: v2, like: v1}}\n")
    after(play, 0.4)
    play.images["n3"] = {"site.v2"}
    assert answer_to(play, role="site", action="start_update", version="v2")["ok"]
    for round in play.rounds(6):
        assert "web-b" not in counts(round)["n3"]
        if "update" not in role(round):
            break
    assert round.at_ms > 120_000, "it waited two minutes for the image"
    assert total(round, "-b") == 6
    assert answer_to(play, role="site", action="scale", daemon="web", count=8)["ok"]
    assert "web-b" not in counts(play.round()).get("n3", {})


def test_a_node_is_drained_without_gaps() -> None:
    play = simulate(site(9, update="{batch: 1}"))
    after(play, 0.3)
    assert answer_to(play, role="_cluster", action="drain_node", node="n2")["ok"]
    left = []
    for round in play.rounds(2):
        assert 9 <= total(round) <= 10
        assert round.ready["site/web"] >= 9
        left.append(sum(counts(round)["n2"].values()))
    assert sorted(set(left), reverse=True) == [3, 2, 1, 0], "one by one"
    assert round.outcome.data["state"]["_cluster"]["modes"]["n2"]["drained"]
    assert counts(round)["n2"] == {}


def test_instances_with_ports_of_their_own() -> None:
    cluster = CLUSTER.replace("count: 3", "count: 1")
    play = simulate(site(4, "ports: {port: 10000-10002}").replace('variables: {port: "8080"}, ', ""), cluster)

    def ports(round: object) -> set[str]:
        daemons = round.outcome.data["nodes"]["n1"]["roles"]["site"]["daemons"]  # type: ignore[attr-defined]
        return {one["variables"]["port"] for one in daemons.values()}

    rounds = [play.round() for _ in range(10)]
    assert {frozenset(ports(round)) for round in rounds} == {frozenset({"10000", "10001", "10002"})}
    assert role(rounds[-1])["unplaced"] == {"web": 1}
    reasons = play._run(play._input(), True).reasons["site"]["daemons"]["web"]
    assert reasons["excluded"] == {"n1": "no-port"}


def test_each_due_time_of_a_command_runs_once() -> None:
    text = site(3).replace("commands: {migrate: {}}", 'commands: {migrate: {schedule: "*/5 * * * *"}}')
    play = simulate(text)
    seen: dict[str, int] = {}
    for round in play.rounds(31):
        for jobs in round.outcome.data["jobs"].values():
            for job in jobs:
                seen[job["id"]] = seen.get(job["id"], 0) + 1
        play._run = simulate(text)._run  # another leader
    seconds = sorted(int(id.rpartition(".")[2]) for id in seen)
    assert len(seconds) == 6
    assert all(second % 300 == 0 for second in seconds)


def test_a_minority_moves_nothing_but_asks_who_is_left() -> None:
    cluster = CLUSTER.replace("count: 3", "count: 5")
    play = simulate(site(5), cluster, events="- {at: 10s, cut: [n3, n4, n5]}\n- {at: 60s, kill: n2}\n")
    before = after(play, 0.3)
    assert not answer_to(play, role="site", action="scale", daemon="web", count=9)["ok"]
    later = after(play, 2)
    assert {host: one for host, one in counts(later).items() if host == "n1"} == {"n1": counts(before)["n1"]}
    ready = {one["node"] for one in later.outcome.data["instances"]["site"]["web"] if one["ready"]}
    assert ready == {"n1"}


def test_two_histories_become_one_whatever_their_order() -> None:
    play = simulate(site(3), events="- {at: 20s, version: {role: site, name: v2, like: v1}}\n")
    after(play, 0.4)
    left = json.loads(json.dumps(play.schedule))
    play.act(role="site", action="force_version", version="v2")
    play.round()
    right = json.loads(json.dumps(play.schedule))
    document = play._input()
    info = dict(document["parent_info"][0])
    results = []
    for parents in ([left, right], [right, left]):
        document["parents"], document["parent_info"] = parents, [info, info]
        results.append(play._run(document, False).schedule)
    assert results[0] == results[1]
    assert results[0]["roles"]["site"]["version"] == "v2", "what was decided last"


def test_a_version_that_became_unusable_refuses_what_it_cannot_do() -> None:
    """The answers used to be `ok`, and what was asked was forgotten."""
    play = simulate(site(3))
    after(play, 0.3)
    play.runtime["site"]["v1"] = {"daemons": {"web": {"image": ["site.1"]}}}
    assert not answer_to(play, role="site", action="start_update", version="v1")["ok"]
    assert answer_to(play, role="site", action="scale", daemon="web", count=5)["ok"]
    remembered = play.round().outcome.data["state"]["site"]
    assert remembered["overrides"]["web"]["count"] == 5
    assert total(play.round()) == 3, "nothing new, as the image is nowhere"


@pytest.mark.parametrize("field", ["daemon", "version", "command", "node"])
def test_an_action_with_nonsense_is_refused_and_the_round_succeeds(field: str) -> None:
    """`{"daemon": []}` failed every round of the cluster, since an action stays until a round has succeeded."""
    play = simulate(site(3))
    after(play, 0.3)
    for action in ("scale", "start_update", "force_version", "run"):
        given = {"daemon": "web", "version": "v1", "command": "migrate", "count": 3, field: []}
        play.act(role="site", action=action, **given)
    answers = play.round().answers.values()
    assert {answer.get("error") for answer in answers} == {f"`{field}` has to be a string"}
    assert "an action is an object" in answer_to(play, role=[], action="scale")["error"]


def test_whatever_another_scheduler_kept_this_one_takes_over() -> None:
    """No round succeeded after a scheduler whose `state` was a text, so the parent stayed, and so did the error."""
    play = simulate(site(3))
    document = play._input()
    document["parents"] = [{"state": "mine"}]
    document["parent_info"] = [{"hash": "aa", "timestamp": 1, "origin": "", "epoch": 1, "host": None}]
    assert len(play._run(document, False).schedule["instances"]["site"]["web"]) == 3


def test_per_node_daemons_stay_where_a_report_is_late() -> None:
    """After a change of leader they used to stop on nodes that had not reported yet."""
    text = site("{per-node: 1}", "placement: {require: [web]}")
    play = simulate(text, CLUSTER.replace("count: 3", "count: 3, labels: {web: true}"))
    assert total(play.round()) == 3
    document = play._input()
    document["nodes"]["n2"]["report"] = None
    assert "web-a" in play._run(document, False).schedule["nodes"]["n2"]["roles"]["site"]["daemons"]


def test_mass_death_moves_little_at_a_time() -> None:
    cluster = CLUSTER.replace("count: 3", "count: 10")
    events = "".join(f"- {{at: 30s, kill: n{number}}}\n" for number in range(2, 6))
    play = simulate(site(40), cluster, events)
    after(play, 0.4)
    for round in play.rounds(0.45):
        if round.at_ms == 45_000:
            assert 24 < total(round) < 29, "a cut is likelier than a fire"
            return
    pytest.fail("no round when the nodes were taken for dead")


def test_an_unused_policy_says_what_is_wrong_with_it() -> None:
    with pytest.raises(SchedulerLoadFailed) as caught:
        simulate(site(3).replace("template:", "templaet:"))
    assert "roles.yaml:5:" in str(caught.value)
    assert "`template`" in str(caught.value)


def test_changes_are_told_in_words() -> None:
    play = simulate(
        site(2), events="- {at: 20s, action: {role: site, action: scale, daemon: web, count: 3, by: ann}}\n"
    )
    assert "site: web scaled to 3 (by ann)" in changes(play.rounds(1))


def test_the_memory_of_a_newer_leader_is_used_as_far_as_it_is_understood() -> None:
    """While nodes are upgraded leaders of two versions take turns; the older one forgot who was drained."""
    drained = {"mode": "drain", "ts": 1, "tomorrow": True}
    slot = {"version": "v1", "tomorrow": 1}
    state = {"_cluster": {"modes": {"n1": drained}}, "site": {"version": "v1", "version_ts": 1, "slots": {"a": slot}}}
    parent = Parent("0" * 64, 1, {"state": state})
    assert merge_cluster([parent]).modes["n1"].mode == "drain"
    found = merge_role("site", [parent], {})
    assert found is not None
    assert found.slots["a"].version == "v1"


def test_a_variable_names_a_daemon_that_there_is() -> None:
    text = """schema: 1
roles:
  redis: {daemons: {server: {}}}
  site: {daemons: {web: {variables: {redis: "@{redis/sever}"}}}}
"""
    with pytest.raises(
        ManorError, match=r"roles.yaml:4:\d+: no daemon `redis/sever`; there are redis/server, site/web"
    ):
        read_declaration(text.encode(), "roles.yaml")


def test_an_address_changes_only_when_its_daemon_runs_elsewhere() -> None:
    """Everybody who has it in a variable starts anew with it."""
    cluster = CLUSTER.replace("{site:", "{redis: {v1: {daemons: {server: {image: r.1, config: /c}}}}, site:")
    redis = "redis: {daemons: {server: {placement: {require: [disk]}}}}"
    text = site(2).replace("roles:", f"nodes: {{'n[12]': {{labels: {{disk: yes}}}}}}\nroles:\n  {redis}")
    events = "- {at: 20s, kill: n1}\n- {at: 60s, kill: n2}\n- {at: 100s, back: n1}\n- {at: 101s, back: n2}\n"
    play = simulate(text, cluster, events)
    seen = [round.outcome.data.get("addresses", {}).get("redis/server") for round in play.rounds(3)]
    assert [address for address, _ in itertools.groupby(seen)] == ["10.0.0.2", "10.0.0.1"], "never nowhere"


@pytest.mark.parametrize(
    "where",
    ["jobs.start_due", "auto_update.follow_policy", "round.part_of", "slots.has_served", "operator_actions.apply"],
)
def test_an_exception_freezes_its_own_role_only(monkeypatch, where):
    cluster = CLUSTER.replace("{site:", "{redis: {v1: {daemons: {server: {image: r.1}}}}, site:")
    play = simulate(site(2) + "  redis: {daemons: {server: {}}}", cluster)
    before = after(play, 0.2)
    original = pkgutil.resolve_name(f"manor.verwalter.scheduler.roles.{where}")
    with monkeypatch.context() as patch:
        patch.setattr(
            f"manor.verwalter.scheduler.roles.{where}",
            lambda this, *more, **options: 1 / 0 if this.name == "site" else original(this, *more, **options),
        )
        play.act(role="site", action="scale", daemon="web", count=5)
        play.act(role="redis", action="scale", daemon="server", count=3)
        frozen = play.round()
    assert [answer["ok"] for answer in frozen.answers.values()] == [False, True]
    assert role(frozen)["info"]["error"] == "ZeroDivisionError: division by zero"
    assert counts(frozen) == counts(before) and frozen.wanted["redis/server"] == 3
    assert role(play.round()) == role(before)


def test_a_daemon_that_the_release_lacks_is_named_once():
    play = simulate(site(2).replace("web:", "wbe:"))
    assert changes(play.rounds(2)).count("site: daemon `wbe` is declared, but version v1 has only `web`") == 1
    assert role(play.round())["missing_daemons"] == {"wbe": "version v1 has only `web`"}
