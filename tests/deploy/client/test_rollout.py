"""What following a rollout shows, and what a dry run predicts."""

import msgspec
import pytest

from manor.deploy.client.conditions.rollout import Observation, Rollout, Row, Trouble
from manor.deploy.deployment.execute.last_lines import process_log_lines, without_repeated_runs
from manor.deploy.deployment.plan.planner import make_plan
from manor.deploy.deployment.plan.steps import Wanted
from manor.deploy.deployment.state import ProjectState
from manor.model.output_page import OutputLine, OutputPage
from manor.model.release import ReleaseSpec
from manor.model.responses import InstanceInfo, Problem, RoleInfo

UPDATE = {"from": "v1", "to": "v2", "step": "share 100%"}


def instance(process, version, state="ready", restarts=0):
    return InstanceInfo(
        name=f"shop/{process}.0",
        role="shop",
        daemon=process[:-2],
        process=process,
        version=version,
        node="a",
        state=state,
        restarts=restarts,
    )


def observe(rollout, now, role, instances=(), problems=()):
    return rollout.observe(Observation(now, {"shop": msgspec.convert(role, RoleInfo)}, problems, instances))


def quiet(events, *, on_terminal=False):
    rows = [event for event in events if isinstance(event, Row) and not event.is_detail]
    return [f"{row.name}: {row.text}" for row in rows if on_terminal or not row.is_transient]


def test_a_log_gets_one_line_for_each_service_and_a_terminal_each_change():
    rollout, role = Rollout({"shop": "v2"}, 0), {"version": "v1", "update": UPDATE}
    database, old, new = instance("db-a", "v1"), instance("web-a", "v1"), instance("web-b", "v2")
    starting = instance("web-b", "v2", "starting")
    events = []
    for web in ([old, old], [old, old, starting], [old, old, starting], [old, new], [old, new, starting]):
        events += observe(rollout, 1, role, [database, *web])
    events += observe(rollout, 2, {"version": "v2", "ready": 3, "wanted": 3}, [instance("db-a", "v2"), new, new])
    assert quiet(events) == ["db: unchanged", "web: 2 of 2 ready"]
    assert [row for row in quiet(events, on_terminal=True) if row.startswith("web")] == [
        "web: running v1",
        "web: starting on a",
        "web: 1 of 2 ready",
        "web: 1 of 2 ready; starting on a",
        "web: 2 of 2 ready",
    ]
    assert (rollout.left, rollout.results) == ({}, {"shop": "v2, 3 of 3 ready"})


def test_a_project_of_jobs_counts_no_instances():
    rollout = Rollout({"shop": "v1"}, 0)
    jobs = {"clean": {"schedule": "@daily", "next_at": 5}, "migrate": {}}
    observe(rollout, 1, {"version": "v1", "rollback_to": None, "jobs": jobs})
    assert rollout.results == {"shop": "v1, only scheduled jobs"}


def test_a_first_deployment_waits_for_a_long_restore_until_that_fails():
    rollout = Rollout({"shop": "v1"}, 0)
    role = {"version": "v1", "wanted": 1, "volume_waits": {"db": {"cause": "locked", "volume": "shop/data"}}}
    assert not any(isinstance(event, Trouble) for now in (1, 1000, 2000) for event in observe(rollout, now, role))
    failure = Problem(kind="verwalter_error", severity="warning", subject="backup", message="", remedy="", since=0)
    assert observe(rollout, 3000, role, problems=[failure])[-1].is_final


def test_a_crash_loop_is_explained_once_and_ends_with_that_services_output():
    rollout, events = Rollout({"shop": "v1"}, 0), []
    for restarts in range(3, 190):
        message = f"shop: db is in a crash loop on a ({restarts} restarts)"
        loop = Problem(
            kind="crash_loop",
            severity="critical",
            role="shop",
            subject="db",
            since=0,
            message=message,
            remedy="Roll back.",
        )
        role = {"version": "v1", "ready": restarts % 2, "wanted": 1}
        database = instance("db-a", "v1", "ready" if restarts % 2 else "failing", restarts)
        events += observe(rollout, restarts, role, [database], [loop])
        if events and getattr(events[-1], "is_final", False):
            break
    troubles = [(event.processes, event.is_final) for event in events if isinstance(event, Trouble)]
    assert troubles == [(["db"], False), (["db"], True)]
    assert quiet(events) == ["db: restarted on a", "db: failing on a"], "flapping is silent"
    assert "`manor logs shop/db`" in events[-1].remedy
    assert events[-1].cause == f"does not come up\n    db is in a crash loop on a ({restarts} restarts)"


def test_only_a_migration_that_fails_now_is_explained_and_only_once():
    def role(run):
        last = {"id": run, "node": "a", "status": "failed", "exit": 1, "last_line": "", "started": 0, "ended": 1}
        return {"version": "v1", "waits_for": "migrate", "jobs": {"migrate": {"last": last}}}

    rollout = Rollout({"shop": "v1"}, 0)
    troubles = [
        [event for event in observe(rollout, 1, role(run)) if isinstance(event, Trouble)] for run in ("old", "1", "2")
    ]
    assert troubles == [[], [Trouble("shop", "migrate failed; retrying", ["migrate"])], []]


def test_a_wait_is_shown_when_it_lasts():
    rollout, role = Rollout({"shop": "v2"}, 0), {"version": "v1", "update": UPDATE | {"waits_for": "the image on b"}}
    shown = [quiet(observe(rollout, now, role)) for now in (0, 5, 7, 400)]
    assert shown == [[], [], ["shop: waits for the image on b"], []]


def test_a_placement_problem_is_shown_when_it_lasts():
    rollout, role = Rollout({"shop": "v1"}, 0), {"version": "v1", "wanted": 1}
    problem = Problem(
        kind="unplaceable", severity="critical", role="shop", since=0, message="full", remedy="add a node"
    )
    events = [observe(rollout, now, role, problems=[problem]) for now in (0, 5, 20, 30)]
    assert events[1:] == [[], [Trouble("shop", "full", remedy="add a node")], []]
    assert not any(isinstance(event, Trouble) for event in events[0])


def test_a_rolled_back_update_names_the_failed_process_and_what_still_runs():
    role = {"version": "v1", "failed_versions": {"v2": {"reason": "it crashes", "entries": ["web-b"]}}}
    trouble = observe(Rollout({"shop": "v2"}, 0), 1, role)[-1]
    assert (trouble.cause, trouble.processes, trouble.is_final) == ("v2 was rolled back: it crashes", ["web-b"], True)
    assert trouble.remedy.startswith("shop stays on v1.")


@pytest.mark.parametrize(("ready_at", "is_told"), [(20, False), (48, True)])
def test_a_pause_beyond_the_default_limit_is_told(ready_at, is_told):
    rollout = Rollout({"shop": "v2"}, 0)
    role = {"version": "v1", "update": UPDATE}
    observe(rollout, 1, role, [instance("web-a", "v1")])
    observe(rollout, 2, role, [instance("web-b", "v2", "starting")])
    rows = observe(rollout, ready_at, role, [instance("web-b", "v2")])
    assert (f"web was down for over {ready_at - 2} s" in str(rows)) == is_told
    assert ("`update.max-wait`" in str(rows)) == is_told


def test_a_rollback_names_the_services_that_were_down():
    rollout = Rollout({"shop": "v2"}, 0)
    role = {"version": "v1", "update": UPDATE}
    failing = [instance(process, "v2", "failing") for process in ("db-b", "web-b", "added-b")]
    observe(rollout, 1, role, [instance("web-a", "v1"), *failing])
    role = {"version": "v1", "failed_versions": {"v2": {"reason": "it crashes"}}}
    trouble = observe(rollout, 2, role, [instance("web-a", "v1"), instance("db-a", "v1")])[-1]
    assert trouble.remedy.startswith("shop is back on v1, after a pause of db.")


def test_a_rollback_names_what_it_waits_for_and_the_migrations_that_stay():
    def jobs(run_id):
        run = {"node": "a", "status": "done", "exit": 0, "last_line": "", "started": 0, "ended": 1}
        return {"migrate": {"last": run | {"id": run_id}}, "seed": {"last": run | {"id": "old"}}}

    rollout = Rollout({"shop": "v2"}, 0)
    observe(rollout, 1, {"version": "v1", "update": UPDATE, "jobs": jobs("old")}, [instance("web-a", "v1")])
    failed = {"version": "v1", "failed_versions": {"v2": {"reason": "it crashes"}}, "jobs": jobs("new")}
    role = failed | {"update": UPDATE | {"direction": "backward"}}
    starting = [instance("web-a", "v1", "starting")]
    assert [quiet(observe(rollout, now, role, starting)) for now in (2, 3, 9, 10)] == [
        ["shop: rolling back to v1"],
        [],
        ["shop: rolling back to v1; waits for web on a"],
        [],
    ]
    trouble = observe(rollout, 11, failed, [instance("web-a", "v1")])[-1]
    assert " What migrate did to the data is not undone. " in trouble.remedy


def test_a_crash_is_not_explained_by_the_closed_port():
    rollout = Rollout({"shop": "v2"}, 0)
    for restarts in (0, 1):
        web = msgspec.structs.replace(instance("web-b", "v2", "starting", restarts), error="port 8000: refused")
        observe(rollout, restarts, {"version": "v1", "update": UPDATE}, [web])
    trouble = observe(rollout, 2, {"version": "v1", "failed_versions": {"v2": {"reason": "it fails"}}})[-1]
    assert (trouble.cause, trouble.symptoms) == ("v2 was rolled back: it fails", [])


def test_a_failing_health_check_is_shown_when_it_lasts_and_explains_the_rollback():
    def unready(process, error):
        return msgspec.structs.replace(instance(process, "v2", "starting"), error=error)

    rollout, role = Rollout({"shop": "v2"}, 0), {"version": "v1", "update": UPDATE}
    events = observe(rollout, 0, role, [unready("web-b", "status 1 at 0"), unready("db-b", "refused")])
    for now in (5, 20, 25):
        events += observe(rollout, now, role, [unready("web-b", f"status 1 at {now}"), instance("db-b", "v2")])
    assert quiet(events) == ["db: 1 of 1 ready", "web: not ready yet on a: status 1 at 20"]
    trouble = observe(rollout, 30, {"version": "v1", "failed_versions": {"v2": {"reason": "it fails"}}})[-1]
    assert (trouble.cause, trouble.symptoms) == ("v2 was rolled back: it fails", ["web: status 1 at 25"])


def test_a_dry_run_replaces_only_what_the_scheduler_would():
    old = {
        "daemons": {
            "db": {"image": "db.1"},
            "web": {"image": "web.1"},
            "cache": {"image": "c"},
            "gone": {"image": "g"},
        },
        "role": {},
    }
    new = {
        "daemons": {"db": {"image": "db.1", "min_age_once": True}, "web": {"image": "web.2"}, "cache": {"image": "c"}},
        "commands": {"migrate": {"image": "web.2"}},
        "role": {
            "daemons": {"db": {"instances": 2, "aliases": ["pg"]}, "cache": {"placement": {"require": ["host=a"]}}},
            "commands": {"migrate": {"before-deploy": True}},
        },
    }

    def describe(**counts):
        state = ProjectState(
            name="", version="v1", release=ReleaseSpec.read(old), manual_counts=counts, declares_itself=False
        )
        return list(make_plan(state, Wanted(release=ReleaseSpec.read(new))).describe())

    assert describe() == [
        "would replace cache",
        "would scale db from 1 to 2",
        "would change `aliases` of db",
        "would remove gone",
        "would replace web",
        "would add the job migrate",
        "would run migrate",
    ]
    lines = describe(db=3, web=0)
    assert (lines[1], lines[4]) == (
        "would leave db at 3, although the file says 2",
        "would update web, which stays stopped",
    )


def test_a_failure_is_explained_with_one_run_of_the_service():
    start, end = (f'2027-01-31T14:00:00Z: ----- {word} "shop/web-b.0" -----' for word in ("Starting", "Process"))

    def kept(*texts):
        return [line.text for line in without_repeated_runs([OutputLine(0, "shop/web-b.0", text) for text in texts])]

    assert kept(start, "first", end, start, "second", end) == ["second", end]
    assert kept(start, "first", end, start, "second", end, start, "again") == ["second", end, "again"]
    crash, later_crash, stop = (
        f'----- Process "shop/web-b.0" exited with code {code}, uptime {uptime}s -----'
        for code, uptime in ((3, 1), (3, 2), (143, 0))
    )
    assert kept(start, "cause", crash, start, "again", later_crash) == ["again", later_crash]
    assert kept(start, "cause", crash, start, stop) == ["cause", crash, stop], "a rollback has stopped the second"


def test_a_failure_is_not_explained_with_the_output_of_an_earlier_release():
    start, end = (f'----- {word} "shop/web-b.0" -----' for word in ("Starting", "Process"))
    earlier = [OutputLine(10, "web-b.0", text) for text in (start, "old", end)]
    current = [OutputLine(30, "web-b.0", text) for text in (start, "new")]

    class Nodes:
        def get(self, path, into):
            return OutputPage(earlier + current if "node=a" in path else earlier, "")

    assert process_log_lines(Nodes(), "shop", "ab", [""], since_ms=20) == "\n    a web.0: new"
    assert "b web.0: old" in process_log_lines(Nodes(), "shop", "ab", [""], since_ms=40), "there is nothing newer"


READY = {"version": "v2", "ready": 1, "wanted": 1, "rollback_to": None}


def follow(role_at):
    """Observe every second. Returns when the rollout ended, and its result or failure."""
    rollout = Rollout({"shop": "v2"}, 0)
    for now in range(300):
        for event in observe(rollout, now, READY | role_at(now)):
            if isinstance(event, Trouble) and event.is_final:
                return now, event.cause
        if not rollout.left:
            return now, rollout.results["shop"]
    raise AssertionError("it never ends")


@pytest.mark.parametrize(
    ("cutover_at", "ends_at"),
    [
        (lambda now: None, 0),
        (lambda now: {"nodes": ["a"]} if now < 15 else None, 15),
        (lambda now: {"nodes": ["a" if now < 2 else "b"]}, 2),  # b lags behind some later change
        (lambda now: {"nodes": ["a"] if now < 2 else [], "lingers": True}, 5),
        (lambda now: {"lingers": True} if now < 1 else None, 1),
    ],
)
def test_success_waits_until_no_traffic_reaches_the_old_version(cutover_at, ends_at):
    assert follow(lambda now: {"cutover": cutover_at(now)}) == (ends_at, "v2, 1 of 1 ready")


def test_a_live_node_that_keeps_its_old_routes_fails_the_deployment():
    ended_at, cause = follow(lambda now: {"cutover": {"nodes": ["b"]}})
    assert ended_at == 61 and "b has not applied its routes" in cause


def test_a_first_worker_has_to_stay_up():
    assert follow(lambda now: {"unproven": {"worker": min(now // 2, 2)}}) == (7, "v2, 1 of 1 ready")


def looping(restarts, **role):
    return {"ready": 0, "crash_loops": {"web": {"instances": 1, "between_crashes": 1, "restarts": restarts}}, **role}


def without_node(job, reason):
    return {"ready": 0, "waits_for": f"{job}: {reason}", "wait_info": {"kind": "first_job_node", "subject": job}}


def migrating(run):
    last = {"id": str(run), "node": "a", "status": "failed", "exit": 1, "last_line": "", "started": 0, "ended": 1}
    return {"waits_for": f"migrate, which failed: at {run}", "jobs": {"migrate": {"last": last if run else None}}}


@pytest.mark.parametrize(
    ("role_at", "ends_at"),
    [
        (looping, 20),
        (lambda now: looping(3 + now // 45), 45),
        (lambda now: {"ready": 0}, 181),  # its health check never passes
        (lambda now: {"ready": 0, "up_timeout_s": 130}, 181),
        (lambda now: {"ready": 0, "up_timeout_s": 270}, 271),  # it has a long `start_period`
        (lambda now: looping(now) | {"up_timeout_s": 270}, 20),
        (lambda now: looping(now, wanted=2, ready=int(now >= 100)), 160),  # its database takes 100 s
        (lambda now: migrating(now // 5), 65),
        (lambda now: without_node("migrate", reason=f"{now} MiB are free"), 181),
        (lambda now: without_node("seed" if now >= 100 else "migrate", reason="no memory"), 281),
    ],
)
def test_a_first_deployment_fails_soon_once_nothing_else_is_starting(role_at, ends_at):
    ended_at, cause = follow(role_at)
    assert ended_at == ends_at and cause.startswith("does not come up")
    assert msgspec.convert(READY | role_at(ended_at), RoleInfo).unsettled_version == "v2", (
        "the same command follows it again"
    )


def test_a_crash_loop_that_has_stopped_fails_nothing():
    assert follow(lambda now: looping(min(now, 15)) if now < 35 else {}) == (35, "v2, 1 of 1 ready")
    assert follow(lambda now: looping(3, update=None if now else UPDATE)) == (
        20,
        "v2, 0 of 1 ready; the crash loop of web began earlier; see `manor status`",
    )
    assert msgspec.convert(READY, RoleInfo).unsettled_version is None
    assert msgspec.convert(READY | {"rollback_to": "v1", "ready": 0}, RoleInfo).unsettled_version == "v2"


def test_the_last_lines_of_a_busy_node_come_on_a_later_page():
    class BusyNode:
        def get(self, path, kind):
            if "after=cursor" in path:
                return kind([OutputLine(1, "web-b.0", "no such file")], "end")
            return kind([], "cursor", more=True)

    assert process_log_lines(BusyNode(), "shop", "a", [""]) == "\n    a web.0: no such file"


@pytest.mark.parametrize("text", ["OSError: [Errno 30] Read-only file system: 'logs'", "EROFS: read-only file system"])
def test_a_refused_write_gets_its_remedy(text):
    class Node:
        def get(self, path, into):
            return OutputPage([OutputLine(1, "web-b.0", text)], "")

    assert "give the directory that it writes to a volume" in process_log_lines(Node(), "shop", "a", [""])


def test_success_waits_until_the_old_workers_have_exited():
    assert follow(lambda now: {"cutover": {"workers": ["celery"]} if now < 250 else None}) == (250, "v2, 1 of 1 ready")


@pytest.mark.parametrize(
    ("back_at", "expected"), [(9, (9, "v2 was rolled back: bad")), (999, (180, "v2 is being rolled back: bad"))]
)
def test_a_rollback_is_awaited(back_at, expected):
    failed = {"version": "v1", "failed_versions": {"v2": {"reason": "bad"}}}
    reverting = failed | {"update": UPDATE | {"direction": "backward", "reason": "bad"}}
    assert follow(lambda now: reverting if now < back_at else failed) == expected


def test_a_wrong_port_that_is_not_rolled_back_fails_and_says_so():
    role = {"version": "v1", "update": UPDATE | {"overdue": "web"}, "given_up": {"web": "listens on port 81"}}
    trouble = observe(Rollout({"shop": "v2"}, 0), 1, role)[-1]
    assert (trouble.cause, trouble.is_final) == ("v2 does not serve: web listens on port 81", True)
    assert trouble.remedy.startswith("It is not rolled back") and "`manor rollback -p shop`" in trouble.remedy


def test_a_wait_is_not_shown_after_its_end():
    rollout = Rollout({"shop": "v2"}, 0)
    waiting = {"version": "v1", "update": UPDATE | {"waits_for": "web"}}
    ready = [instance("web-b", "v2")]
    observe(rollout, 0, waiting, [instance("web-b", "v2", "starting")])
    assert quiet(observe(rollout, 16, waiting, ready)) == ["web: 1 of 1 ready"]
    assert quiet(observe(rollout, 40, waiting, ready)) == ["shop: waits for web"]
    assert quiet(observe(rollout, 41, waiting | {"update": UPDATE}, ready), on_terminal=True) == ["shop: deploying v2"]


def test_a_rollback_is_not_awaited_if_the_old_release_cannot_start_either():
    rollout = Rollout({"shop": "v2"}, 0)
    role = {"version": "v1", "update": UPDATE | {"direction": "backward", "waits_for": "db of v1 to become ready"}}
    old = instance("db-a", "v1", "starting")
    assert quiet(observe(rollout, 1, role, [old])) == ["shop: rolling back to v1"]
    old = msgspec.structs.replace(old, cannot_start=True)
    failure = observe(rollout, 2, role, [old])[-1]
    assert failure.is_final and "still waits for db of v1" in failure.remedy
    failure = observe(rollout, 3, role | {"ready": 0, "wanted": 1}, [old])[-1]
    assert "to become ready, and only 0 of 1 instances are ready." in failure.remedy


def test_a_first_release_that_has_exited_for_good_is_explained_with_its_output():
    trouble = observe(Rollout({"shop": "v2"}, 0), 1, READY | {"given_up": {"web": "exited with status 1"}})[-1]
    assert (trouble.cause, trouble.processes, trouble.is_final) == ("`web` exited with status 1", ["web"], True)
    assert trouble.remedy.endswith("run `manor restart -p shop web`.")


def test_a_deployment_whose_rollback_keeps_crashing_shows_the_output_of_both_releases():
    failed = {"v2": {"reason": "web exited", "entries": ["web-b"]}}
    role = {"version": "v1", "update": UPDATE | {"direction": "backward"}, "failed_versions": failed}
    looping = msgspec.structs.replace(instance("web-a", "v1", "failing", restarts=5), crash_loop=True)
    rollout = Rollout({"shop": "v2"}, 0)
    events = [event for now in (1, 10, 20) for event in observe(rollout, now, role, [looping])]
    new, old = (event for event in events if isinstance(event, Trouble))
    assert (new.cause, new.processes, new.is_final) == ("v2 is being rolled back: web exited", ["web-b"], False)
    assert (old.cause, old.processes) == ("v1 does not come up again: web keeps crashing", ["web-a"])
    assert old.is_final
    assert old.remedy.endswith("`manor rollback -p shop v1 --with-data`.")


@pytest.mark.parametrize(("database", "gives_up"), [("ready", True), ("starting", False)])
def test_a_rollback_whose_old_release_keeps_crashing_fails_with_the_restore_as_a_way_out(database, gives_up):
    rollout, role = Rollout({"shop": "v1"}, 0), {"version": "v1", "update": UPDATE | {"direction": "backward"}}
    looping = msgspec.structs.replace(instance("web-a", "v1", "failing", restarts=5), crash_loop=True)
    instances = [looping, instance("db-a", "v1", database)]
    events = [event for now in (1, 10, 20) for event in observe(rollout, now, role, instances)]
    troubles = [event for event in events if isinstance(event, Trouble)]
    assert len(troubles) == gives_up
    for trouble in troubles:
        assert (trouble.cause, trouble.processes) == ("v1 does not come up again: web keeps crashing", ["web-a"])
        assert trouble.is_final and trouble.remedy.endswith("`manor rollback -p shop v1 --with-data`.")


@pytest.mark.parametrize(
    ("changes", "ends"),
    [
        ({}, True),
        ({"unplaced_reasons": {"web": "a: max-per-node; b: image not there"}}, False),
        ({"ready": 1}, False),
    ],
    ids=["no-room", "an-image-arrives", "an-instance-starts"],
)
def test_it_ends_soon_if_only_room_is_missing(changes, ends):
    role = {"version": "v2", "ready": 2, "wanted": 3, "unplaced": {"web": 1}, "unplaced_reasons": {"web": "b: dead"}}
    rollout = Rollout({"shop": "v2"}, 0)
    events = [observe(rollout, now, role | changes) for now in (1, 30, 31)]
    final = [[event for event in each if isinstance(event, Trouble) and event.is_final] for each in events]
    cause = "v2 is in force, but only 2 of 3 instances have a node\n    web: b: dead"
    assert [[trouble.cause for trouble in each] for each in final] == [[], [], [cause] if ends else []]
