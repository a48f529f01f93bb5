"""What the API derives from node reports about crash loops and retired instances."""

import msgspec
import pytest

from manor.deploy.client.conditions.services import is_stuck
from manor.model.health.instance_history import mark_crash_loops
from manor.model.reports import Instance
from manor.model.responses import Cutover, InstanceInfo, NodeInfo
from manor.model.schedule_parts import Schedule
from manor.model.views.cutover import find_cutovers
from manor.model.views.listings import with_report
from manor.model.views.services import ClusterServices

READY = {"state": "ready", "since": 1}
OLD = {"shop/web-a.0": READY}


def node(instances, generation=7, state="alive", prepared_images=()):
    report = {"id": "", "hostname": "", "at": 0, "instances": instances, "routes_generation": generation}
    return {"state": state, "report": report | {"prepared_images": prepared_images}}


def view(web=READY, other=None, request_ports=()):
    """web-b runs on `a`, and has replaced web-a on `b`."""
    service = {"sandbox": "shop", "request_ports": request_ports, "backends": {"b": {"draining": {"web-a": 1}}}}
    schedule = {
        "roles": {"shop": {"version": "v2", "sandbox": "shop"}, "blog": {"version": "v1"}},
        "nodes": {"a": {"roles": {"shop": {"daemons": {"web-b": {"daemon": "web"}}}}}},
        "network": {"generation": 7, "services": {"shop/web": service}},
    }
    nodes = {"a": node({"shop/web-b.0": web}), "b": other or node({})}
    return ClusterServices(Schedule(schedule), msgspec.convert(nodes, dict[str, NodeInfo]))


@pytest.mark.parametrize(
    ("other", "request_ports", "expected"),
    [
        (node(OLD, 6), (), Cutover(nodes=["b"])),
        (node(OLD, 0), (), Cutover(nodes=["b"])),
        (node(OLD, 6, "unmanaged"), (), Cutover(nodes=["b"])),
        ({"report": None}, (), Cutover(nodes=["b"])),
        (node(OLD), (80,), Cutover(lingers=True)),
        (node(OLD), (), None),
        (node(OLD, 6, "dead"), (80,), None),
        (node({}, 6), (80,), None),
        (node({"shop/web-a.0": {"state": "stopping", "since": 1, "drained": True}}), (80,), None),
    ],
)
def test_a_cutover_lasts_while_an_old_instance_can_get_traffic(other, request_ports, expected):
    projects = view(other=other, request_ports=request_ports).projects
    assert (projects["shop"].cutover, projects["blog"].cutover) == (expected, None)


@pytest.mark.parametrize(
    ("state", "after_s", "shown"),
    [
        ("ready", 9, "failing"),
        ("starting", 9, "failing"),
        ("ready", 21, "running"),
        ("starting", 21, "starting"),
        ("waiting", 500, "failing"),
        ("completed", 1, "completed"),
    ],
)
def test_a_crash_loop_is_failing_until_it_is_over(state, after_s, shown):
    history = {}
    for restarts in (1, 2, 3):
        web = Instance(state="starting", since=10_000 * restarts, restarts=restarts, error="exit status 1")
        history = mark_crash_loops(history, {"shop/web-b.0": web}, web.since)
    reported = {"shop/web-b.0": Instance(state=state, since=30_000, restarts=3, error="exit status 1")}
    mark_crash_loops(history, reported, 30_000 + 1000 * after_s)
    cluster = view(msgspec.to_builtins(reported["shop/web-b.0"]))
    service = cluster.services("shop")["web"]
    assert service.state == shown
    assert cluster.projects["shop"].ready == service.ready == (shown in ("running", "completed"))
    assert (service.error == "crash loop: exit status 1") == (shown == "failing")


@pytest.mark.parametrize(
    ("restarts_s", "is_looping"), [((1, 2, 3, 120), False), ((1, 2, 3, 15), True), ((1, 120, 240), True)]
)
def test_one_crash_after_a_loop_has_ended_is_no_loop(restarts_s, is_looping):
    history = {}
    for restarts, at_s in enumerate(restarts_s, 1):
        reported = {"shop/web-b.0": Instance(state="ready", since=1000 * at_s, restarts=restarts)}
        history = mark_crash_loops(history, reported, 1000 * at_s)
    assert (reported["shop/web-b.0"].crash_loop is True) == is_looping


@pytest.mark.parametrize(("failed_starts", "is_final"), [(2, False), (3, True)])
def test_no_command_waits_for_an_instance_that_cannot_start(failed_starts, is_final):
    cluster = view({"state": "waiting", "since": 1, "failed_starts": failed_starts, "error": "no such file"})
    assert cluster.projects["shop"].given_up.get("web", "").endswith(": no such file") == is_final
    assert is_stuck(cluster.services("shop")["web"], waited_s=0) == is_final


def test_a_health_check_that_cannot_run_is_final():
    web = {"state": "starting", "since": 1, "check_cannot_run": True, "error": "no curl"}
    assert view(web).projects["shop"].given_up == {"web": "has a health check that cannot be executed: no curl"}


@pytest.mark.parametrize(
    ("listens", "after", "is_worker"), [(False, ["web"], True), (True, [], True), (True, ["web"], False)]
)
def test_an_old_worker_counts_until_it_has_exited(listens, after, is_worker):
    schedule = {
        "roles": {"shop": {"info": {"project": {"name": "shop", "kind": "compose"}}}},
        "network": {"generation": 7, "services": {"shop/web": {"listens": listens}}},
        "state": {"shop": {"slots": {"a": {"version": "v1", "declaration": {"daemons": {"proxy": {"after": after}}}}}}},
    }
    nodes = {"a": node({"shop/web-a.0": {"state": "stopping", "since": 1, "drained": True}})}
    cutovers = find_cutovers(Schedule(schedule), msgspec.convert(nodes, dict[str, NodeInfo]), set())
    assert cutovers == ({"shop": Cutover(workers=["web"])} if is_worker else {})


def test_a_crash_loop_is_not_blamed_on_the_check_that_its_next_start_has_yet_to_pass():
    listed = InstanceInfo(name="", role="", daemon="", process="", version="", node="", state="unknown")
    refused = "connection to port 8000: Connection refused"

    def error(**fields):
        return with_report(listed, Instance(state="starting", since=1, error=refused, exit_status=3, **fields)).error

    assert error(crash_loop=True) == f"it last exited with status 3, and is starting again ({refused})"
    assert error() == refused
