"""A release is judged by its traffic and its crashes, during its update and afterwards."""

import copy
from collections import Counter
from itertools import chain, cycle, repeat
from types import SimpleNamespace

import pytest

from manor.model.health.role_checks import check_roles
from manor.model.health.snapshot import HealthSnapshot
from manor.model.health.traffic_checks import check_traffic
from manor.model.responses import Status
from manor.model.schedule_parts import Schedule
from manor.model.verdict import Counts, Evidence, has_more_repeats, judge_crashes, judge_errors
from manor.model.views.events import events_in
from manor.model.views.listings import describe_roles
from manor.verwalter.ingress_publisher import version_label
from tests.verwalter.scheduler.watched_project import FIRST, WatchedProject

HALF = {"web.v2": 0.5}
MIGRATION = {"commands": {"migrate": {"image": "web.v2"}}, "role": {"commands": {"migrate": {"before-deploy": True}}}}
CANARY = {"update": {"steps": [{"share": "50%", "hold": "10m"}]}}
UNKNOWN = "and manor cannot tell whether v1 can read what was written since; the data was not checked before the update"
SHORT = {"seconds": 60}


def problems(shop):
    return [problem.kind for problem in find_problems(shop)]


def find_problems(shop, **fields):
    schedule = shop.play.schedule
    roles = describe_roles(Schedule(schedule), {}, ())
    snapshot = HealthSnapshot(
        now=shop.play.now,
        status=Status(),
        nodes={},
        from_leader=True,
        schedule=Schedule(schedule),
        roles=roles,
        **fields,
    )
    return [*check_roles(snapshot), *check_traffic(snapshot)]


def report(document, prefix, state):
    for node in document["nodes"].values():
        for name, instance in node["report"]["instances"].items():
            if name.startswith(prefix):
                instance["state"] = state


@pytest.mark.parametrize(
    ("old", "new", "is_worse"),
    [
        ((0, 1000), (10, 200), True),
        ((0, 1000), (9, 9), False),
        ((0, 1000), (49, 1000), False),
        ((0, 19), (500, 500), False),
        ((0, 20), (100, 1000), False),
        ((200, 1000), (390, 1000), False),
        ((200_000, 1_000_000), (400_000, 1_000_000), True),
    ],
)
def test_the_rule_for_errors(old, new, is_worse):
    old, new = (Counts(errors=errors, requests=requests) for errors, requests in (old, new))
    assert bool(judge_errors(Evidence(service="web", old=old, new=new), Counts())) == is_worse


@pytest.mark.parametrize(
    ("old", "new", "instances", "is_worse"),
    [(0, 3, 1, True), (0, 2, 1, False), (0, 4, 4, False), (20, 3, 1, False), (20, 9, 1, True), (900, 80, 1, False)],
)
def test_the_rule_for_crashes(old, new, instances, is_worse):
    evidence = Evidence(service="web", old=Counts(crashes=old), new=Counts(crashes=new))
    assert bool(judge_crashes(evidence, old_s=1800, new_s=60, instances=instances)) == is_worse


def test_a_good_release_passes_after_five_minutes_and_few_schedules():
    shop = WatchedProject()
    shop.deploy("v2", "web")
    shop.run(20)
    assert len({repr(round.outcome.data) for round in shop.play.rounds(4.5)}) <= 11
    assert shop.verdict.outcome == "watching"
    assert (shop.run(30), shop.verdict.outcome, shop.play.schedule["query_metrics"]) == ("v2", "passed", {})
    (web,) = shop.verdict.evidence
    assert web.service == "web" and web.new.requests == pytest.approx(20 * 308, abs=100)
    shop.failing = HALF
    assert shop.run(60) == "v2"


@pytest.mark.parametrize("role", [{}, CANARY, {"update": {"strategy": "blue-green"}}, {"version": "latest"}])
def test_half_of_the_requests_fail(role):
    shop = WatchedProject(failing=HALF)
    shop.deploy("v2", "web", role=role)
    shop.run(60)
    assert shop.verdict.outcome == "watching"
    assert (shop.run(26), shop.state.update, shop.verdict.outcome) == ("v1", None, "rolled back")
    assert shop.state.failed["v2"].reason.startswith("web failed ") and problems(shop) == ["update_rolled_back"]
    shop.failing = {"web": 1.0}
    assert shop.run(60) == "v1", "a rollback is not watched"
    shop.deploy("v3", "web")
    assert (shop.run(20), problems(shop)) == ("v3", [])


@pytest.mark.parametrize(
    ("counters", "text"), [([], "worker had 10 crashes ("), (["oom_kills"], "10 crashes, 10 out of memory")]
)
def test_a_worker_crashes_ten_seconds_after_each_start(counters, text):
    shop = WatchedProject(crashing={"worker.v2": 10})
    shop.counters += counters
    shop.deploy("v2", "worker")
    assert (shop.run(80), shop.run(40)) == ("v2", "v1")
    assert text in shop.verdict.reason


@pytest.mark.parametrize(("crashing", "version"), [({"worker.v2": 20}, "v1"), ({}, "v2")])
def test_a_worker_stays_stopped_after_a_crash_or_a_kill(crashing, version):
    shop = WatchedProject(crashing=crashing)
    shop.deploy("v2", "worker")
    shop.run(20)
    shop.edit = lambda document: report(document, "shop/worker-b", "failed")
    assert shop.run(78) == version


@pytest.mark.parametrize(("update", "most"), [({}, 16), ({"batch": 1}, 9)])
def test_a_bad_release_is_replaced_at_once_unless_batches_are_limited(update, most):
    shop = WatchedProject(FIRST | {"role": {"daemons": {"web": {"instances": 8}}, "update": update}})
    shop.deploy("v2", "web")
    shop.run(60)
    shop.failing = HALF
    rounds = list(shop.play.rounds(2))
    assert max(round.wanted["shop/web"] for round in rounds) == most
    assert (min(round.ready["shop/web"] for round in rounds), shop.state.version) == (8, "v1")


def test_a_service_in_front_of_the_changed_one_is_judged():
    shop = WatchedProject()
    shop.deploy("v2", "db")
    shop.run(10)
    shop.failing = {"web": 0.5}
    assert shop.run(90) == "v1"


@pytest.mark.parametrize(
    ("keys", "kept_because"),
    [
        (MIGRATION, f"the project has the job migrate, {UNKNOWN}"),
        ({"update_watch": {"action": "alert"}}, "its watch is set to `alert`"),
        ({"role": {"update": {"on-failure": "pause"}}}, "its updates are set to pause on failure"),
        (MIGRATION | {"update_watch": {"action": "rollback"}}, None),
    ],
)
def test_a_risky_rollback_is_left_to_the_operator(keys, kept_because):
    shop = WatchedProject(failing=HALF)
    shop.deploy("v2", "web", **keys)
    assert (shop.run(90), shop.verdict.kept_because) == ("v2" if kept_because else "v1", kept_because)
    assert problems(shop) == ["release_worse" if kept_because else "update_rolled_back"]


def test_a_service_with_a_volume_is_kept_and_judged_again_after_a_restart():
    first = copy.deepcopy(FIRST)
    first["daemons"]["web"]["named_volumes"] = ["data"]
    shop = WatchedProject(first, failing=HALF)
    shop.deploy("v2", "web", update_watch=SHORT)
    assert (shop.run(90), shop.verdict.kept_because) == ("v2", f"the project has the volume `data`, {UNKNOWN}")
    shop.failing = {}
    shop.act("restart")
    assert (shop.run(90), shop.verdict.outcome, problems(shop)) == ("v2", "passed", [])


def test_a_bad_canary_that_is_kept_does_not_spread():
    shop = WatchedProject(failing=HALF)
    shop.deploy("v2", "web", role=CANARY, update_watch={"action": "alert"})
    assert shop.run(90) == "v1" and shop.state.update.paused_ts and "release_worse" in problems(shop)


@pytest.mark.parametrize(
    ("keys", "version"),
    [
        ({"update_watch": {"action": "off"}}, "v2"),
        ({"project": None}, "v2"),
        ({"project": None, "update_watch": {}}, "v1"),
    ],
)
def test_compose_projects_opt_out_and_native_roles_opt_in(keys, version):
    shop = WatchedProject(failing=HALF)
    assert shop.state.watch is None, "a first version"
    shop.deploy("v2", "web", **keys)
    assert shop.run(90) == version


def test_a_role_s_own_health_query_lasts_as_long_as_the_watch():
    shop = WatchedProject(crashing={"worker.v2": 50})
    health = {"metric": 'sum(lithos_crashes_total{process=~"$new"})', "max": 0}
    shop.deploy("v2", "worker", role={"update": {"health": health}})
    assert (shop.run(100), shop.run(30), shop.verdict.reason) == ("v2", "v1", "2 failures, at most 0 are allowed")


def test_what_the_old_release_did_too_is_not_held_against_the_new():
    shop = WatchedProject(failing={"web": 0.3}, crashing={"worker": 10})
    shop.deploy("v2", "web", "worker", update_watch=SHORT)
    assert (shop.run(80), shop.verdict.outcome) == ("v2", "passed")


def test_nor_is_an_outage_that_began_just_before():
    shop = WatchedProject()
    shop.run(300)
    shop.failing = {"web": 0.5}
    shop.run(10)
    shop.deploy("v2", "web")
    assert shop.run(60) == "v2"


def test_nor_is_the_downtime_of_a_stop_first_update():
    shop = WatchedProject()
    shop.deploy("v2", "web", role={"update": {"strategy": "restart"}}, update_watch=SHORT)
    assert (shop.run(80), shop.verdict.outcome, shop.verdict.evidence[0].new.errors) == ("v2", "passed", 0)


def kill_node(shop):
    machine = shop.play.machines[next(iter(shop.state.place["web"]["b"]))]
    machine.off_since = shop.play.now


def lose_one_node_s_metrics(document):
    document["metrics_errors"] = dict.fromkeys(document["metrics"], "no answer from n2")


@pytest.mark.parametrize(
    ("cause", "lasts_s", "outcome"),
    [
        (lambda shop: None, 3, "passed"),
        (kill_node, 25, "passed"),
        (lambda shop: shop.act("scale", daemon="db", count=0), 90, "inconclusive"),
        (lambda shop: shop.act("scale", daemon="web", count=0), 90, "inconclusive"),
        (lambda shop: shop.act("maintenance", on=True), 90, "inconclusive"),
        (lambda shop: shop.failing.update(admin=0.5), 90, "inconclusive"),
        (
            lambda shop: setattr(shop, "edit", lambda document: report(document, "shop/db", "unhealthy")),
            90,
            "inconclusive",
        ),
        (lambda shop: None, 20, "passed"),
        (lambda shop: None, 50, "inconclusive"),
        (lambda shop: None, 75, "rolled back"),
    ],
)
def test_errors_with_another_cause(cause, lasts_s, outcome):
    shop = WatchedProject()
    shop.deploy("v2", "web", update_watch=SHORT)
    shop.run(15)
    shop.failing = {"web": 1.0}
    cause(shop)
    shop.run(lasts_s)
    shop.failing = {}
    shop.run(110 - lasts_s)
    assert shop.verdict.outcome == outcome


def test_a_new_leader_continues_the_watch_and_an_old_one_drops_it():
    def start_leading(document):
        document["metrics"].clear()
        for node in list(document["nodes"].values())[1:]:
            node["report"] = None

    for edit, version in (
        (start_leading, "v1"),
        (lambda document: document["parents"][0]["state"]["shop"].pop("watch", None), "v2"),
    ):
        shop = WatchedProject(crashing={"worker.v2": 10})
        shop.deploy("v2", "worker")
        shop.run(25)
        shop.edit = edit
        shop.run(4)
        shop.edit = lambda document: None
        assert shop.run(80) == version


@pytest.mark.parametrize(
    ("crashing", "after_s", "changed", "version"),
    [
        ({"worker.v3": 10}, 30, "worker", "v2"),
        ({"worker.v2": 10, "worker.v3": 10}, 15, "worker", "v1"),
        ({"worker.v2": 10}, 7, "web", "v1"),
        ({"worker.v2": 10}, 15, "worker", "v3"),
    ],
)
def test_a_deployment_during_a_watch(crashing, after_s, changed, version):
    shop = WatchedProject(crashing=crashing)
    shop.deploy("v2", "worker")
    shop.run(after_s)
    shop.deploy("v3", changed)
    assert shop.state.previous_watch.verdict.outcome == "superseded"
    assert shop.run(130) == version


def test_a_watch_resumes_if_the_next_update_is_undone():
    shop = WatchedProject(crashing={"worker.v2": 10})
    shop.deploy("v2", "worker")
    shop.run(8)
    shop.deploy("v3", "web")
    shop.act("revert")
    assert shop.run(130) == "v1"


def test_a_resumed_watch_does_not_roll_back_across_a_later_migration():
    shop = WatchedProject(crashing={"worker.v2": 10})
    shop.deploy("v2", "worker")
    shop.run(8)
    shop.deploy("v3", "web", **MIGRATION)
    shop.run(3)
    shop.act("revert")
    assert (shop.run(130), shop.verdict.kept_because) == ("v2", f"the project has the job migrate, {UNKNOWN}")


def test_a_dependent_that_the_release_takes_down_is_no_excuse():
    shop = WatchedProject(crashing={"db.v2": 10})
    shop.deploy("v2", "db")
    shop.edit = lambda document: report(document, "shop/web", "unhealthy")
    assert shop.run(110) == "v1"


def test_a_release_does_not_pass_on_its_last_seconds():
    shop = WatchedProject()
    shop.deploy("v2", "web", update_watch=SHORT)
    shop.act("maintenance", on=True)
    shop.run(62)
    shop.act("maintenance", on=False)
    assert (shop.run(20), shop.verdict.reason) == ("v2", "it was interrupted until shortly before the end")


def test_no_rollback_leads_to_a_worse_release():
    shop = WatchedProject(failing=HALF)
    shop.deploy("v2", "web", **MIGRATION)
    shop.run(90)
    shop.deploy("v3", "web")
    assert (shop.run(30), shop.verdict.compared_with, problems(shop)) == ("v3", "v1", [])
    assert shop.play.schedule["roles"]["shop"]["rollback_to"] == "v1"


def test_a_release_whose_predecessor_no_longer_starts_is_reported():
    shop = WatchedProject(crashing={"worker.v2": 10})
    shop.deploy("v2", "worker")
    shop.run(20)
    shop.edit = lambda document: report(document, "shop/worker-a", "failed")
    assert (shop.run(120), shop.state.update) == ("v2", None)
    assert shop.verdict.kept_because == "the rollback to v1 did not succeed"
    [worse] = [problem for problem in find_problems(shop) if problem.kind == "release_worse"]
    assert worse.command.startswith("manor logs")


@pytest.mark.parametrize("loss", [lambda document: document["metrics"].clear(), lose_one_node_s_metrics])
@pytest.mark.parametrize("returns", [True, False])
@pytest.mark.slow
def test_missing_metrics_prolong_the_watch(loss, returns):
    shop = WatchedProject(failing=HALF)
    usual = shop.edit
    shop.edit = loss
    shop.deploy("v2", "web", update_watch=SHORT)
    assert (shop.run(200), shop.verdict.outcome) == ("v2", "watching")
    if returns:
        shop.edit = usual
        assert shop.run(100) == "v1"
    else:
        assert (shop.run(500), shop.verdict.outcome, shop.verdict.unmeasured) == ("v2", "inconclusive", True)


@pytest.mark.parametrize(("failing", "version"), [(HALF, "v1"), ({}, "v2")])
def test_a_canary_does_not_spread_without_metrics(failing, version):
    shop = WatchedProject(failing=failing)
    usual = shop.edit
    shop.edit = lose_one_node_s_metrics
    shop.deploy("v2", "web", role={"update": {"steps": [{"share": "50%", "hold": "30s"}]}})
    assert (shop.run(120), shop.state.update.step) == ("v1", 0)
    shop.edit = usual
    assert (shop.run(100), shop.state.update) == (version, None)


def test_a_retry_right_after_a_rollback_is_rolled_back_too():
    shop = WatchedProject(failing=HALF | {"web.v3": 0.5})
    shop.deploy("v2", "web")
    while shop.verdict.outcome == "watching" or shop.state.update is not None:
        shop.run(1)
    (first,) = shop.verdict.evidence
    shop.deploy("v3", "web")
    assert shop.run(100) == "v1"
    assert shop.verdict.evidence[0].old == first.old


@pytest.mark.parametrize(("before", "is_new"), [(0, True), (100, False)])
def test_repeats_count_against_a_pass_only_if_they_are_new(before, is_new):
    evidence = Evidence(service="web", old=Counts(requests=231, repeats=before), new=Counts(requests=163, repeats=70))
    assert (has_more_repeats(evidence), judge_errors(evidence, Counts())) == (is_new, None)


def test_a_baseline_without_successes_excuses_no_repeats():
    assert has_more_repeats(Evidence(service="web", old=Counts(repeats=4), new=Counts(requests=197, repeats=95)))


VISITS = Counter(ok=2)
REPEATS = Counter(repeated=2)
REFUSALS = Counter(ok=2, refused=2)


def deploy_between(before, after):
    """Deploy v2 between two kinds of samples. The old instances serve for the first seconds."""
    shop = WatchedProject()
    shop.web_outcomes = repeat(before)
    shop.run(14)
    shop.deploy("v2", "web", update_watch=SHORT)
    shop.web_outcomes = chain([before] * 4, cycle(after))
    return shop


@pytest.mark.parametrize("after", [REPEATS, REPEATS + REFUSALS], ids=["alone", "beside a scanner"])
def test_repeats_are_errors_once_a_service_has_stopped_serving(after):
    shop = deploy_between(VISITS, [after])
    assert (shop.run(120), shop.verdict.outcome) == ("v1", "rolled back")
    assert shop.verdict.evidence[0].new.errors >= 30


def test_so_they_are_after_an_outage_during_the_watch():
    shop = deploy_between(VISITS, [REPEATS])
    shop.run(15)
    shop.edit = lambda document: report(document, "shop/db", "starting")
    assert (shop.run(5), shop.verdict.reason) == ("v2", "db is down")
    shop.edit = lambda document: None
    assert (shop.run(130), shop.verdict.outcome) == ("v1", "rolled back")


@pytest.mark.parametrize(
    ("before", "after"),
    [(VISITS, [*[REPEATS] * 10, VISITS]), (Counter(), [REPEATS]), (VISITS + REPEATS, [REPEATS])],
    ids=["beside rare visitors", "on a quiet site", "since before the release"],
)
def test_a_client_that_hammers_a_broken_page_rolls_nothing_back(before, after):
    shop = deploy_between(before, after)
    assert (shop.run(80), shop.verdict.outcome) == ("v2", "inconclusive")
    assert "repeated failures" in str(shop.verdict.evidence[0])


def test_a_release_that_only_fails_does_not_pass_even_if_the_old_one_did_the_same():
    shop = WatchedProject(failing={"web": 1.0})
    shop.deploy("v2", "web", update_watch=SHORT)
    assert (shop.run(80), shop.verdict.outcome) == ("v2", "inconclusive")
    assert shop.verdict.reason.endswith("requests, and served none")


@pytest.mark.parametrize(
    ("before", "after", "outcome", "refuses"),
    [
        (VISITS, [REFUSALS], "inconclusive", True),
        (Counter(), [REFUSALS], "inconclusive", False),
        (VISITS, [*[REFUSALS] * 20, VISITS], "passed", False),
        (VISITS, [Counter()], "passed", False),
    ],
    ids=["every visitor", "a scanner on a quiet site", "a scanner beside visitors", "no requests"],
)
def test_a_release_that_only_refuses_is_reported(before, after, outcome, refuses):
    shop = deploy_between(before, after)
    assert (shop.run(80), shop.verdict.outcome, shop.verdict.refuses) == ("v2", outcome, refuses)
    assert ("with a 4xx status" in (shop.verdict.reason or "")) == (outcome == "inconclusive")


def test_refusals_are_known_during_the_watch_until_a_request_is_served():
    shop = WatchedProject()
    shop.web_outcomes = repeat(VISITS)
    shop.run(14)
    shop.deploy("v2", "web")
    shop.web_outcomes = chain([VISITS] * 4, repeat(REFUSALS))
    shop.run(60)
    assert (shop.verdict.outcome, shop.verdict.refuses, shop.verdict.service) == ("watching", True, "web")
    shop.web_outcomes = repeat(VISITS)
    shop.run(10)
    assert (shop.verdict.outcome, shop.verdict.refuses, shop.verdict.service) == ("watching", False, None)


def hang(document):
    for samples in document["metrics"].values():
        for sample in samples:
            if sample["labels"].get("outcome") == "ok":
                sample["labels"]["outcome"] = "abandoned"


def exit_with_0(document):
    for node in document["nodes"].values():
        for instance in node["report"]["instances"].values():
            instance["crash_loop"] = True


@pytest.mark.parametrize(("edit", "reason"), [(hang, "clients gave up on"), (exit_with_0, "web keeps restarting")])
def test_failures_that_are_neither_errors_nor_crashes_do_not_pass(edit, reason):
    shop = WatchedProject()
    shop.deploy("v2", "web", update_watch=SHORT)
    shop.run(15)
    shop.edit = edit
    assert (shop.run(80), shop.verdict.outcome, shop.verdict.hangs) == ("v2", "inconclusive", edit is hang)
    assert reason in shop.verdict.reason


def unanswered_probes(outcome, count):
    """Return the samples of a hang, which the ingress first counts after 24 s and then every 12 s."""
    silence = [Counter()] * 5
    return iter([*silence, Counter(), *[*silence, Counter([outcome])] * count])


@pytest.mark.parametrize(
    ("outcome", "count", "keys", "version", "verdict"),
    [
        ("hung", 20, {}, "v1", "rolled back"),
        ("hung", 4, {}, "v2", "passed"),
        ("hung", 20, MIGRATION, "v2", "worse"),
        ("hung", 1, {}, "v2", "passed"),
        ("stalled", 20, {}, "v2", "inconclusive"),
    ],
    ids=["without data", "for under a minute", "with data", "a slow first request", "not since the release"],
)
def test_a_release_that_hangs(outcome, count, keys, version, verdict):
    shop = WatchedProject()
    shop.deploy("v2", "web", update_watch=SHORT, **keys)
    shop.web_outcomes = unanswered_probes(outcome, count)
    assert (shop.run(140), shop.verdict.outcome) == (version, verdict)


def test_a_hang_that_an_unchanged_service_shares_is_not_the_releases():
    def stall_admin(document):
        for samples in document["metrics"].values():
            for sample in samples:
                if sample["labels"] == {"daemon": "admin", "outcome": "stalled"}:
                    sample["value"] = 1

    shop = WatchedProject()
    shop.deploy("v2", "web", update_watch=SHORT)
    shop.web_outcomes = unanswered_probes("hung", 20)
    shop.edit = stall_admin
    assert (shop.run(120), shop.verdict.outcome) == ("v2", "inconclusive")


def test_errors_of_an_unchanged_service_belong_to_the_change_behind_it():
    shop = WatchedProject()

    def label(*entries):
        backends = dict.fromkeys(shop.play.machines, SimpleNamespace(entries=entries))
        return version_label(Schedule(shop.play.schedule), "shop", SimpleNamespace(backends=backends))

    shop.deploy("v2", "db")
    assert [label("web-a"), label(), label("db-a")] == ["v1,v2", "v1,v2", "v1"]
    assert shop.run(30) == label("web-a") == "v2"
    shop.failing["web"] = 0.5
    assert shop.run(80) == "v1"
    failure = shop.state.failed["v2"]
    assert failure.reason.startswith("web failed ") and failure.reason.endswith(" after a change to db")
    assert failure.entries == ["db-b", "web-a"]


def test_two_bursts_a_minute_apart_are_not_a_minute_of_errors():
    shop = WatchedProject()
    shop.deploy("v2", "web")
    for failing, seconds in (({}, 10), (HALF, 15), ({}, 40), (HALF, 20), ({}, 40)):
        shop.failing = failing
        shop.run(seconds)
    assert (shop.state.version, shop.verdict.outcome) == ("v2", "watching")


def test_crashes_that_stop_within_a_minute_roll_nothing_back():
    shop = WatchedProject(crashing={"worker.v2": 6})
    shop.deploy("v2", "worker", update_watch=SHORT)
    shop.run(45)
    shop.crashing = {}
    assert (shop.run(90), shop.verdict.outcome) == ("v2", "inconclusive")


@pytest.mark.parametrize(
    ("changed", "failing", "crashing", "is_shared"),
    [
        ("web", {"web": 0.5}, {}, True),
        ("web", {"web.v2": 0.5, "web.v1": 0.1}, {}, False),
        ("worker", {}, {"worker": 10}, True),
        ("worker", {}, {"worker.v2": 10}, False),
    ],
)
def test_a_release_does_not_count_as_failed_if_the_old_one_serves_no_better(changed, failing, crashing, is_shared):
    shop = WatchedProject()
    shop.deploy("v2", changed)
    shop.run(20)
    shop.failing, shop.crashing = failing, crashing
    assert (shop.run(190), shop.play.schedule["query_metrics"]) == ("v1", {})
    [problem] = [problem for problem in find_problems(shop) if problem.kind == "update_rolled_back"]
    assert problem.message.endswith("; v1 fails in the same way, so v2 does not count as failed") == is_shared
    assert [event.kind for event in events_in(shop.state) if event.reason] == ["rolled back" if is_shared else "failed"]
