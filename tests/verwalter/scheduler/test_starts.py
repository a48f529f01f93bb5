"""Updates with instances that complete, that fail for good, or that start on a volume."""

import msgspec
import pytest

from manor.deploy.client.snapshot import ClusterView
from manor.model.ingress.routes import scheduled_routes
from manor.model.network.expected_ports import ExpectedPorts, ListeningPorts
from manor.model.schedule_parts import Schedule
from manor.model.views.listings import describe_nodes, describe_roles, list_instances
from manor.verwalter.scheduler.simulation import NewVersion
from tests.verwalter.scheduler.inputs import members_of
from tests.verwalter.scheduler.simulated_cluster import (
    after,
    answer_to,
    edit_input,
    images,
    role,
    running,
    settle,
    simulate,
)


@pytest.fixture
def states():
    """Image -> the state that its instances report, if it is not the simulated one."""
    return {}


@pytest.fixture
def restarts():
    """Image -> how often its instances have been restarted."""
    return {}


@pytest.fixture
def missing_checks():
    """The images whose health check cannot be executed."""
    return set()


@pytest.fixture
def node_count():
    return 2


@pytest.fixture
def play(states, restarts, missing_checks, node_count):
    play = simulate("schema: 1\nroles: {}", f"nodes: {{n: {{count: {node_count}}}}}")
    play._versions["slow"] = NewVersion(role="site", name="", like="", broken=True)

    def report(document):
        for node in document["nodes"].values():
            for sandbox in node["report"]["sandboxes"].values():
                sandbox.update(volumes=["data"] if node["id"] == "n1" else [], free_gib=10)
            for instance in node["report"]["instances"].values():
                instance["state"] = states.get(instance["image"], instance["state"])
                instance["restarts"] = restarts.get(instance["image"], 0)
                if instance["image"] in missing_checks:
                    instance.update(state="starting", check_cannot_run=True, error="status 127")

    edit_input(play, report)
    play.runtime["site"] = {"v1": release()}
    settle(play)
    return play


def release(**daemons):
    return {"daemons": {"web": {"image": "web"}, **daemons}, "role": {"update": {"up-timeout": "60s"}}}


def update(play, version, **daemons):
    play.runtime["site"][version] = release(**daemons)
    answer_to(play, role="site", action="start_update", version=version)


def summary(play):
    schedule = play.round().outcome.data
    nodes = describe_nodes(members_of(play._input()["nodes"]), Schedule(schedule))
    return describe_roles(Schedule(schedule), nodes, list_instances(Schedule(schedule), nodes))["site"]


def test_clients_learn_how_long_a_first_release_may_take(play):
    play.runtime["slow"] = {"v1": release() | {"role": {"update": {"up-timeout": "7m"}}}}
    settle(play)
    roles = describe_roles(Schedule(play.round().outcome.data), {}, [])
    assert {name: one.up_timeout_s for name, one in roles.items()} == {"site": None, "slow": 420}


def test_a_completed_job_completes_the_update(play, states):
    states["seed"] = "completed"
    update(play, "v2", seed={"image": "seed"})
    assert role(settle(play))["version"] == "v2"
    found = summary(play)
    assert (found.wanted, found.ready, found.completed, found.given_up) == (2, 2, 1, {})
    states["seed"] = "failed"
    assert (summary(play).ready, summary(play).given_up) == (1, {"seed": "has failed"})


def hosts_of(play, entry="seed"):
    return [host for host, name in running(play) if name.startswith(f"site/{entry}-")]


def seed_state(play):
    schedule = play.round().outcome.data
    return (
        ClusterView(Schedule(schedule), describe_nodes(members_of(play._input()["nodes"]), Schedule(schedule)))
        .services("site")["seed"]
        .state
    )


@pytest.mark.parametrize("node_count", [3])
@pytest.mark.parametrize("event", ["drain", "death", "lock"])
def test_a_completed_service_runs_again_only_on_request(play, states, event):
    def assert_it_stays_away():
        assert not any(hosts_of(play) for _ in play.rounds(2))
        assert seed_state(play) == "completed"

    states["seed"] = "completed"
    seed = {"image": "seed", "named_volumes": ["data"] if event == "lock" else []}
    update(play, "v2", seed=seed)
    settle(play)
    after(play, 0.1)
    (host,) = hosts_of(play)
    lock = {"role": "_cluster", "volume": "site/data", "id": "0" * 16}
    if event == "drain":
        answer_to(play, role="_cluster", action="drain_node", node=host)
    elif event == "death":
        play.machines[host].off_since = play.now
    else:
        assert answer_to(play, action="lock_volume", reason="a restore", **lock)["ok"]
    assert not any(set(hosts_of(play)) - {host} for _ in play.rounds(0.5))

    play.machines[host].off_since = None
    answer_to(play, role="_cluster", action="active_node", node=host)
    answer_to(play, action="unlock_volume", **lock)
    after(play, 1)
    assert_it_stays_away()
    update(play, "v3", seed=seed, web={"image": "web3"})
    assert_it_stays_away()
    assert role(play.round())["version"] == "v3"

    answer_to(play, role="site", action="restart", daemon="seed")
    settle(play)
    assert len(hosts_of(play)) == 1


MODES = {
    "counted": "1",
    "autoscaled": {"autoscale": {"metric": "sum(load)", "target": 10, "min": 1, "max": 3}},
    "global": {"per-node": 1},
}


def deploy_seed(play, version, mode, image="seed", *, web="web", migrates=False):
    seed = {"instances": MODES[mode], "placement": {"require": ["!retired"]}}
    found = play.runtime["site"][version] = release(seed={"image": image}, web={"image": web})
    found["role"]["daemons"] = {"web": {}, "seed": seed}
    if migrates:
        found["commands"] = {"migrate": {"image": web}}
        found["role"]["commands"] = {"migrate": {"before-deploy": True}}
    answer_to(play, role="site", action="start_update", version=version)


def runs_during(play, minutes):
    """Return the host and image of each instance of `seed` that starts."""
    seen = list(running(play).values())
    started = []
    for _ in play.rounds(minutes):
        for (host, name), instance in running(play).items():
            if name.startswith("site/seed-") and not any(instance is other for other in seen):
                seen.append(instance)
                started.append((host, instance.image))
    return started


def leave_and_return(play, host, event):
    """Return the runs that start meanwhile."""
    machine = play.machines[host]
    facts = machine.facts
    if event == "drain":
        answer_to(play, role="_cluster", action="drain_node", node=host)
    elif event == "death":
        machine.off_since = play.now
    else:
        machine.facts = {**facts, "labels": {"retired": True}}
    runs = runs_during(play, 1)
    machine.off_since, machine.facts = None, facts
    answer_to(play, role="_cluster", action="active_node", node=host)
    runs += runs_during(play, 1)
    assert host not in hosts_of(play)
    return runs


@pytest.mark.parametrize("node_count", [3])
@pytest.mark.parametrize("event", ["drain", "death", "label"])
@pytest.mark.parametrize("mode", MODES)
def test_a_completed_service_stays_completed_in_every_mode(play, states, mode, event):
    states["seed"] = "completed"
    deploy_seed(play, "v2", mode)
    settle(play)
    hosts = hosts_of(play)
    assert leave_and_return(play, hosts[-1], event) == []
    play._loads["site.seed.scale"] = 30
    deploy_seed(play, "v3", mode, web="web3")
    assert runs_during(play, 2) == []
    assert role(play.round())["version"] == "v3" and seed_state(play) == "completed"

    play._loads["site.seed.scale"] = 10
    answer_to(play, role="site", action="restart", daemon="seed")
    settle(play)
    assert len(hosts_of(play)) == len(hosts)


@pytest.mark.parametrize("node_count", [3])
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize(("outcome", "version"), [("completed", "v3"), ("failed", "v2")])
def test_neither_an_update_nor_its_rollback_runs_the_old_version_again(play, states, mode, outcome, version):
    states.update(seed="completed", seed3=outcome)
    deploy_seed(play, "v2", mode)
    settle(play)
    leave_and_return(play, hosts_of(play)[-1], "drain")
    deploy_seed(play, "v3", mode, "seed3", migrates=True)
    assert {image for _, image in runs_during(play, 3)} == {"seed3"}
    assert role(settle(play))["version"] == version


@pytest.mark.parametrize("node_count", [3])
@pytest.mark.parametrize("mode", MODES)
def test_an_automatic_rollback_does_not_repeat_what_the_update_has_replaced(play, states, mode):
    states.update(seed="completed", seed3="completed", web3="starting")
    deploy_seed(play, "v2", mode)
    settle(play)
    deploy_seed(play, "v3", mode, "seed3", web="web3")
    assert "seed" not in {image for _, image in runs_during(play, 3)}
    assert role(settle(play))["version"] == "v2" and seed_state(play) == "completed"


@pytest.mark.parametrize("node_count", [3])
@pytest.mark.parametrize("event", ["drain", "death"])
def test_a_command_that_has_failed_for_good_does_not_run_on_another_node(play, states, event):
    update(play, "v2", seed={"image": "seed", "named_ports": []})
    settle(play)
    states["seed"] = "failed"
    assert leave_and_return(play, hosts_of(play)[0], event) == []
    assert (seed_state(play), summary(play).given_up) == ("failing", {"seed": "has failed"})
    del states["seed"]
    answer_to(play, role="site", action="restart", daemon="seed")
    settle(play)
    assert (seed_state(play), summary(play).given_up) == ("running", {})


@pytest.mark.parametrize("node_count", [3])
def test_a_service_that_completes_during_an_update_is_not_moved(play, states):
    states["seed"] = "completed"
    deploy_seed(play, "v2", "counted", web="web2")
    states["web2"] = "starting"
    after(play, 0.3)
    (host,) = hosts_of(play)
    answer_to(play, role="_cluster", action="drain_node", node=host)
    del states["web2"]
    assert runs_during(play, 2) == []
    assert role(play.round())["version"] == "v2"


@pytest.mark.parametrize("node_count", [3])
def test_a_global_service_runs_on_a_node_that_has_not_completed_it(play, states):
    states["seed"] = "completed"
    answer_to(play, role="_cluster", action="drain_node", node="n3")
    deploy_seed(play, "v2", "global")
    settle(play)
    assert hosts_of(play) == ["n1", "n2"]
    answer_to(play, role="_cluster", action="active_node", node="n3")
    settle(play)
    assert hosts_of(play) == ["n1", "n2", "n3"]


def test_a_migration_does_not_wait_for_a_completed_service_that_has_left_its_node(play, states):
    states["seed"] = "completed"
    update(play, "v2", seed={"image": "seed"})
    settle(play)
    answer_to(play, role="_cluster", action="drain_node", node=hosts_of(play)[0])
    after(play, 1)
    migrating = release(seed={"image": "seed"}, web={"image": "web3"}) | {"commands": {"migrate": {"image": "web3"}}}
    migrating["role"]["daemons"] = {"web": {}, "seed": {}}
    migrating["role"]["commands"] = {"migrate": {"before-deploy": True, "after": ["seed"]}}
    play.runtime["site"]["v3"] = migrating
    answer_to(play, role="site", action="start_update", version="v3")
    assert role(settle(play))["version"] == "v3"
    assert not hosts_of(play)


def test_a_job_that_fails_for_good_rolls_back_without_waiting(play, states):
    states["seed"] = "failed"
    update(play, "v2", seed={"image": "seed"})
    assert role(after(play, 0.5))["failed_versions"]["v2"]["reason"].startswith("seed on n")


@pytest.mark.parametrize("after_started", [["app"], []])
def test_a_dependency_that_only_has_to_be_started_is_not_awaited_for_ever(play, states, after_started):
    states["app"] = "starting"
    declaration = {"update": {"up-timeout": "600s"}, "daemons": {"app": {}, "proxy": {"after": ["app"]}}}
    daemons = {"app": {"image": "app"}, "proxy": {"image": "proxy", "after_started": after_started}}
    play.runtime["site"]["v2"] = release(**daemons) | {"role": declaration}
    answer_to(play, role="site", action="start_update", version="v2")
    after(play, 0.5)
    assert images(play) == {"web", "app"}
    after(play, 2)
    assert ("proxy" in images(play)) == bool(after_started)


def test_a_failed_hook_rolls_back_without_waiting(play):
    def fail_hook(document):
        for node in document["nodes"].values():
            for instance in node["report"]["instances"].values():
                if instance["image"] == "hooked":
                    instance.update(state="starting", hook_failed=True, error="the hook failed")

    edit_input(play, fail_hook)
    update(play, "v2", app={"image": "hooked"})
    assert role(after(play, 0.5))["failed_versions"]["v2"]["reason"].endswith(": the hook failed")


def test_a_release_is_not_blamed_for_the_crashes_of_one_that_a_slow_node_still_runs(play, states):
    stale = {"image": "crashing", "error": "exited with code 1"}

    def crash(document):
        document["metrics"]["site.health"] = [{"labels": {}, "value": 9.0}]
        for node in document["nodes"].values():
            for instance in node["report"]["instances"].values():
                if instance["image"] == "next":
                    instance.update(stale)

    states.update(crashing="failed", next="starting")
    update(play, "v2", web={"image": "crashing"})
    assert "v2" in role(after(play, 0.5))["failed_versions"]
    update(play, "v3", web={"image": "next"})
    after(play, 0.1)
    edit_input(play, crash)
    assert "v3" not in role(after(play, 0.3))["failed_versions"]
    stale.clear()
    assert "v3" not in role(after(play, 0.05))["failed_versions"]  # the samples are still the predecessor's
    assert role(after(play, 0.3))["failed_versions"]["v3"]["reason"] == "its new instances keep failing"


def test_a_crash_loop_fails_an_update_although_cantal_does_not_respond(play, states, restarts):
    def crash(document):
        document["metrics"].pop("site.health", None)
        document["metrics_errors"]["site.health"] = "no response"
        for node in document["nodes"].values():
            for instance in node["report"]["instances"].values():
                instance["crash_loop"] = instance["image"] == "crashing"

    states.update(crashing="starting")
    restarts.update(crashing=4)
    edit_input(play, crash)
    update(play, "v2", web={"image": "crashing"})
    assert role(after(play, 0.5))["failed_versions"]["v2"]["reason"] == "its new instances keep failing"


def test_a_first_start_on_a_new_volume_is_never_rolled_back(play, states):
    database = {"image": "slow", "named_volumes": ["data"], "patient": True}
    update(play, "v2", db=database)
    assert role(after(play, 20))["update"]["direction"] == "forward" and "slow" in images(play)
    states["slow"] = "ready"
    assert role(after(play, 1))["version"] == "v2"


def test_a_long_upgrade_on_an_existing_volume_ends_only_at_an_operators_request(play, states):
    database = {"image": "db1", "named_volumes": ["data"], "patient": True}
    update(play, "v2", db=database)
    settle(play)
    states["db2"] = "starting"
    update(play, "v3", db=database | {"image": "db2"})
    waiting = role(after(play, 20))["update"]
    assert waiting["direction"] == "forward" and "db2" in images(play)
    assert "`manor rollback -p site` aborts" in waiting["waits_for"]
    answer_to(play, role="site", action="rollback", version="v2")
    assert role(settle(play))["version"] == "v2" and "db1" in images(play)


@pytest.mark.parametrize(
    ("options", "count", "is_awaited"),
    [({}, 1, True), ({}, 3, False), ({"patient": False}, 0, False), ({"named_volumes": []}, 0, False)],
)
def test_which_starts_outlast_the_time_limit(play, states, restarts, options, count, is_awaited):
    states["db"], restarts["db"] = "starting", count
    update(play, "v2", db={"image": "db", "named_volumes": ["data"], "patient": True} | options)
    assert ("v2" not in role(after(play, 5)).get("failed_versions", {})) == is_awaited


DATABASE = {"image": "db1", "base_image": "16", "named_volumes": ["data"], "patient": True}


@pytest.mark.parametrize(
    ("before", "change", "is_awaited"),
    [
        ({}, {"patient": False}, False),
        ({}, {}, True),
        ({}, {"base_image": "17"}, True),
        ({"named_volumes": []}, {}, True),
        ({"base_image": ""}, {}, True),
        ({"base_image": ""}, {"base_image": ""}, True),
    ],
)
def test_a_start_on_an_unobserved_volume_outlasts_the_deadline_and_is_overdue(play, states, before, change, is_awaited):
    update(play, "v2", db=DATABASE | before)
    settle(play)
    states["db2"] = "starting"
    update(play, "v3", db=DATABASE | {"image": "db2"} | change)
    early = role(after(play, 0.5))["update"]
    assert early["direction"] == "forward" and "overdue" not in early
    late = role(after(play, 1.5))
    if is_awaited:
        assert summary(play).update.overdue == "db" and "db2" in images(play)
    else:
        assert "no progress within 60 s" in late["failed_versions"]["v3"]["reason"] and "db1" in images(play)


@pytest.mark.parametrize("change", [{}, {"base_image": "17"}, {"patient": False}])
def test_a_check_that_cannot_be_executed_rolls_back_at_once(play, missing_checks, change):
    update(play, "v2", db=DATABASE)
    settle(play)
    missing_checks.add("db2")
    update(play, "v3", db=DATABASE | {"image": "db2"} | change)
    reason = role(after(play, 0.5))["failed_versions"]["v3"]["reason"]
    assert reason == "db has a health check that cannot be executed on n1: status 127"
    assert role(settle(play))["version"] == "v2" and "db1" in images(play)


def test_the_wrong_check_of_another_service_interrupts_no_upgrade(play, states, missing_checks):
    states["db1"] = "starting"
    update(play, "v2", db=DATABASE, web={"image": "web2"})
    after(play, 0.5)
    missing_checks.add("web2")
    assert role(after(play, 3))["update"]["direction"] == "forward"
    del states["db1"]
    assert "web has a health check" in role(after(play, 0.5))["failed_versions"]["v2"]["reason"]


def test_a_restart_is_not_undone_during_a_slow_start(play, states):
    update(play, "v2", db=DATABASE)
    settle(play)
    answer_to(play, role="site", action="restart", daemon="db")
    states["db1"] = "starting"
    assert role(after(play, 5))["update"]["direction"] == "forward"
    del states["db1"]
    assert not role(after(play, 1)).keys() & {"update", "restart_error"}


def report_for(play, image, **fields):
    def report(document):
        for node in document["nodes"].values():
            for instance in node["report"]["instances"].values():
                if instance["image"] == image:
                    instance.update(fields)

    edit_input(play, report)


def deploy_api(play, version, ports, *, named=(8000,), publish=(), loopback=(), state="ready", start_ms=0, **process):
    """Start an update whose instance listens on `ports`. Return whether lithos is told to hold it back."""
    open_ports = {"reachable": ports, "loopback": list(loopback)}
    report_for(play, f"api{version}", open_ports=open_ports, state=state, start_ms=start_ms)
    api = {"image": f"api{version}", "named_ports": [f"{port}/tcp" for port in named], **process}
    declared = {"daemons": {"api": {"networks": ["default"], "publish": list(publish)}}}
    play.runtime["site"][version] = release(api=api) | {"role": declared}
    answer_to(play, role="site", action="start_update", version=version)
    service = play.round().outcome.data["network"]["services"]["site/api"]
    expected = msgspec.convert(service.get("expected_ports", {}), dict[str, ExpectedPorts])
    return any(entry.missing(ListeningPorts(**open_ports)) for entry in expected.values())


@pytest.mark.parametrize(
    ("ports", "options", "reason"),
    [
        ([8001], {}, "api listens on port 8001, not on 8000 as before;"),
        ([8001], {"named": []}, "api listens on port 8001, not on 8000, 9090 as before;"),
        ([8001, 9090], {"named": [9090, 8000]}, "api listens on port 8001, 9090, not on 8000 as before;"),
        ([], {"loopback": [8000]}, "api listens on port 8000 only at localhost;"),
        ([8000, 9090], {"named": [81], "publish": ["80:81"]}, "api listens on port 8000, 9090, not on 81;"),
    ],
)
def test_a_wrong_port_is_rolled_back_within_seconds(play, ports, options, reason):
    deploy_api(play, "v2", [8000, 9090])
    settle(play)
    assert deploy_api(play, "v3", ports, state="starting", **options)
    assert role(after(play, 0.25))["failed_versions"]["v3"]["reason"].startswith(reason)


@pytest.mark.parametrize(
    ("ports", "options"),
    [
        ([8001], {"named": [8001], "exposed_ports": ["8000/tcp", "8001/tcp"]}),
        ([8001], {"named": [], "exposed_ports": ["8001/tcp"]}),
        ([8000], {"named": [8000, 9090], "publish": ["80:8000", "90:9090"]}),
        ([8000, 9090, 40002], {"named": []}),
        ([8001], {"named_ports": None}),
    ],
)
def test_a_deliberate_or_harmless_change_of_ports_is_deployed(play, ports, options):
    deploy_api(play, "v2", [8000, 9090, 40001])
    settle(play)
    assert not deploy_api(play, "v3", ports, **options)
    assert role(settle(play))["version"] == "v3"


@pytest.mark.parametrize(
    ("before", "publish", "moves"),
    [
        pytest.param(["80:1", "81:1", "82:3"], ["80:2", "81:2", "82:3"], [{"old": 1, "new": 2}], id="moved"),
        pytest.param(["80:1", "81:1"], ["80:2", "81:3"], None, id="split"),
        pytest.param(["80:1", "81:2"], ["80:2"], None, id="merged"),
        pytest.param(["80:1", "81:2"], ["80:2", "81:1"], None, id="swapped"),
        pytest.param(["81:1/udp"], ["81:2/udp"], None, id="UDP"),
    ],
)
def test_only_a_target_port_with_one_replacement_has_moved(play, before, publish, moves):
    deploy_api(play, "v2", [1, 2, 3], publish=before)
    settle(play)
    deploy_api(play, "v3", [1, 2, 3], publish=publish, state="starting")
    assert play.schedule["network"]["services"]["site/api"].get("moved_ports") == moves


@pytest.mark.parametrize(
    ("port", "exposed", "moves"),
    [
        pytest.param(8080, 8080, None, id="named later"),
        pytest.param(None, 3000, [{"old": 8080, "new": 3000}], id="the image moves it"),
    ],
)
def test_a_route_without_a_port_follows_the_image_of_each_version(play, port, exposed, moves):
    def start_update(version, port, exposed):
        api = {"image": f"api{version}", "exposed_ports": [f"{exposed}/tcp"]}
        declared = {"daemons": {"api": {"routes": [{"domain": "a.test", "port": port}]}}}
        play.runtime["site"][version] = release(api=api) | {"role": declared}
        answer_to(play, role="site", action="start_update", version=version)

    start_update("v2", None, 8080)
    settle(play)
    report_for(play, "apiv3", state="starting")
    start_update("v3", port, exposed)
    schedule = play.round().outcome.data
    assert schedule["network"]["services"]["site/api"].get("moved_ports") == moves
    assert [route.target for route in scheduled_routes(schedule)] == [8080]


def test_a_rollback_does_not_call_its_image_new(play, states):
    for version in ("v2", "v3"):
        update(play, version, app={"image": f"app{version}", "named_volumes": ["data"], "patient": True})
        settle(play)
    states["appv2"] = "starting"
    answer_to(play, role="site", action="rollback")
    assert role(after(play, 2))["update"]["waits_for"] == "app of v2 to become ready"


@pytest.mark.parametrize(("started_s", "is_shown"), [(1_799_999_999, False), (1_800_000_000, True)])
def test_a_first_release_is_not_blamed_for_the_migration_of_the_one_it_replaced(play, started_s, is_shown):
    schedule = play.round().outcome.data
    schedule["state"]["site"].update(unproven=True, version_ts=1_800_000_000_500)
    reported = play._input()["nodes"]
    run = {"status": "failed", "exit": 1, "started": started_s * 1000, "ended": 1_800_000_030_000}
    reported["n1"]["report"]["jobs"] = {f"site.migrate.{started_s}": run}
    jobs = describe_roles(Schedule(schedule), describe_nodes(members_of(reported), Schedule(schedule)), [])["site"].jobs
    assert (jobs["migrate"].last is not None) == is_shown


@pytest.mark.parametrize(("ports", "start_ms"), [([], 0), ([9090], 0), ([7000], 80_000)])
def test_a_slow_start_is_no_wrong_port(play, ports, start_ms):
    deploy_api(play, "v2", [8000, 9090], start_ms=start_ms)
    settle(play)
    assert deploy_api(play, "v3", ports, state="starting")
    assert role(after(play, 1))["update"]["direction"] == "forward"


@pytest.mark.parametrize(
    ("base_image", "ports", "fields", "outcome"),
    [
        pytest.param("old", {"ports": [], "loopback": [8000]}, {}, "rolled back", id="the same image at localhost"),
        pytest.param("new", {"ports": [8001]}, {}, "rolled back", id="another port"),
        pytest.param("new", {"ports": [], "loopback": [8000]}, {}, "reported", id="localhost"),
        pytest.param("new", {"ports": [8001]}, {"database": "data"}, "awaited", id="database"),
    ],
)
def test_a_wrong_port_on_a_volume_is_evidence_unless_it_may_serve_an_upgrade(play, base_image, ports, fields, outcome):
    on_volume = {"named_volumes": ["data"], "patient": True}
    report_for(play, "apiv2", **fields)
    deploy_api(play, "v2", [8000], base_image="old", **on_volume)
    settle(play)
    deploy_api(play, "v3", state="starting", base_image=base_image, **ports, **on_volume)
    after(play, 0.25)
    found = summary(play)
    if outcome == "rolled back":
        assert found.failed_versions["v3"].reason.startswith("api listens on port 800")
    else:
        assert found.update.direction == "forward"
        assert (found.update.overdue == "api") == ("api" in found.given_up) == (outcome == "reported")


def test_an_instance_that_has_crashed_must_outlast_its_earlier_runs(play):
    report_for(play, "web2", crashed_after_ms=20_000, restarts=2)
    update(play, "v2", web={"image": "web2", "named_ports": ["80/tcp"]})
    assert role(after(play, 0.5))["update"]["waits_for"] == "web of v2 to stay up"
    assert "web" in images(play)
    assert role(after(play, 0.4))["version"] == "v2"


@pytest.mark.parametrize("change", ["stateless", "volume", "restart", "rollback"])
@pytest.mark.parametrize("final", [{"failed_starts": 3}, {"state": "broken"}])
def test_an_instance_that_cannot_start_undoes_the_change_at_once(play, change, final):
    first = {"image": "db1"} if change == "stateless" else DATABASE
    second = first | {"image": "db2", "base_image": "17"}
    update(play, "v2", db=first)
    settle(play)
    update(play, "v3", db=second)
    settle(play)
    old = {name for node in play._input()["nodes"].values() for name in node["report"]["instances"]}
    reported = {"state": "starting", "failed_starts": 2, "error": "/app: Permission denied"}

    def refuse(document):
        for node in document["nodes"].values():
            for name, instance in node["report"]["instances"].items():
                if name not in old:
                    instance.update(reported)

    edit_input(play, refuse)
    if change == "restart":
        answer_to(play, role="site", action="restart", daemon="db")
    elif change == "rollback":
        answer_to(play, role="site", action="rollback", version="v2")
    else:
        update(play, "v4", db=first)
    assert role(after(play, 0.3))["update"]["direction"] == "forward"
    reported.update(final)
    undone = role(play.round())
    reason = undone.get("restart_error") or undone["failed_versions"]["v2" if change == "rollback" else "v4"]["reason"]
    assert reason.startswith("db cannot start on n") and reason.endswith(": /app: Permission denied")
    assert role(settle(play))["version"] == "v3" and "db2" in images(play)


@pytest.mark.parametrize(
    ("ports", "fields", "old_start_s", "rolled_back_after_s"),
    [
        pytest.param([8000], {"check_failed": True}, 1, 7, id="unhealthy"),
        pytest.param([8000], {"check_failed": True}, 20, 45, id="its predecessor was slow too"),
        pytest.param([8000], {}, 1, 120, id="Docker would still wait, or the node is older"),
        pytest.param([], {"check_failed": True}, 1, 120, id="it does not listen yet"),
        pytest.param([8000], {"check_failed": True, "writes_to_host": True}, 1, 120, id="a host path"),
    ],
)
def test_a_failing_check_is_rolled_back_before_the_deadline(play, ports, fields, old_start_s, rolled_back_after_s):
    deploy_api(play, "v2", [8000], start_ms=old_start_s * 1000)
    settle(play)
    report_for(play, "apiv3", error="status 1", **fields)
    began_at = play.now
    deploy_api(play, "v3", ports, state="starting")
    reason = role(after(play, 3))["failed_versions"]["v3"]["reason"]
    failed_after_s = (play.schedule["state"]["site"]["failed"]["v3"]["ts"] - began_at) / 1000
    assert rolled_back_after_s <= failed_after_s < rolled_back_after_s + 5
    assert reason.startswith("api fails its health check on n") == (rolled_back_after_s < 120)


def test_a_check_that_fails_while_another_service_is_down_keeps_the_deadline(play, states):
    deploy_api(play, "v2", [8000])
    settle(play)
    states["web"] = "starting"
    report_for(play, "apiv3", error="status 1", check_failed=True)
    deploy_api(play, "v3", [8000], state="starting")
    assert role(after(play, 1))["update"]["direction"] == "forward"
    del states["web"]
    assert "fails its health check" in role(after(play, 0.5))["failed_versions"]["v3"]["reason"]


def with_database(image):
    """Return daemons of which `api` restarts with `db`, and `admin` with `api`."""
    return {
        "admin": {"image": "admin", "restarts_with": ["api"]},
        "api": {"image": "api", "restarts_with": ["db"]},
        "db": {"image": image},
    }


def entries(play, daemon):
    return {name for _, name in running(play) if daemon in name}


@pytest.mark.parametrize("how", ["update", "restart"])
def test_a_daemon_restarts_with_its_dependency_once_that_is_ready(play, how):
    update(play, "v2", **with_database("db"))
    settle(play)
    before = {daemon: entries(play, daemon) for daemon in ("db", "api", "admin", "web")}
    if how == "update":
        update(play, "v3", **with_database("newer"))
    else:
        answer_to(play, role="site", action="restart", daemon="db")
    started = {}
    for tick in range(120):
        after(play, 1 / 60)
        started = {daemon: tick for daemon in before if entries(play, daemon) - before[daemon]} | started
    assert started["db"] < started["api"] < started["admin"] and "web" not in started
    assert all(entries(play, daemon).isdisjoint(before[daemon]) for daemon in started)


def test_a_dependency_that_never_gets_ready_restarts_no_other_daemon(play, states):
    update(play, "v2", **with_database("db"))
    settle(play)
    before = entries(play, "api")
    states["broken"] = "starting"
    update(play, "v3", **with_database("broken"))
    for _ in range(30):
        after(play, 0.2)
        assert entries(play, "api") == before
    assert "broken" not in images(play)
