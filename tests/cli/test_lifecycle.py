"""What `manor run`, `scale`, `ps` and `wait` decide from the state of a project's services."""

from types import SimpleNamespace

import msgspec
import pytest

from manor.cli.services import ps
from manor.config.errors import ManorError
from manor.deploy.client.connection import Connection
from manor.deploy.client.snapshot import ClusterSnapshot, ClusterView
from manor.deploy.deployment.execute import scaling
from manor.deploy.deployment.runs.dependencies import Dependency, plan_dependencies, start_dependencies
from manor.deploy.deployment.runs.exits import Exit, ExitWatch
from manor.model.responses import InstanceInfo, JobInfo, JobRun, NodeInfo, RoleInfo
from manor.model.schedule_parts import Schedule
from manor.model.views.services import ServiceStatus
from tests.cli.test_commands import nodes, schedule
from tests.deploy.client.clock import virtual_clock as virtual_clock

pytestmark = pytest.mark.usefixtures("virtual_clock")


def service(state, name="web", **fields):
    return ServiceStatus(project="shop", service=name, state=state, **fields)


def show(monkeypatch, view):
    """Let every snapshot have this view, or what this function returns."""
    monkeypatch.setattr(ClusterSnapshot, "view", property(lambda _: view()))
    monkeypatch.setattr(ClusterSnapshot, "require_leader", lambda _: None)


def view_of(services):
    parts = {"services": lambda _: services, "reported_instances": lambda *_: {}, "project": lambda _: RoleInfo()}
    return lambda: SimpleNamespace(nodes={}, **parts)


def instance(number=0, state="ready", process="web-a", **fields):
    name = f"shop/{process}.{number}"
    return InstanceInfo(
        name=name, role="shop", daemon="web", process=process, version="v1", node="a", state=state, **fields
    )


def test_stopped_dependencies_start_also_through_a_job_or_a_running_service():
    needs = {"tool": ["migrate", "api", "slow", "off"], "migrate": ["db"], "api": ["cache", "db"], "other": ["mail"]}
    graph = {name: list(map(Dependency, others)) for name, others in needs.items()}
    services = {name: service("stopped", name, manual_count=0) for name in ("db", "cache", "mail", "tool")}
    services |= {"migrate": service("job"), "api": service("running", ready=1), "slow": service("starting")}
    plan = plan_dependencies(graph, services | {"off": service("stopped")}, "tool")
    assert plan.stopped == ["db", "cache"]
    assert {dependency.service for dependency in plan.awaited} == {"db", "cache", "slow"}


def test_a_dependency_that_is_not_deployed_is_refused_unless_it_is_optional():
    with pytest.raises(ManorError, match=r"`tool` depends on `db`.*`manor deploy --profile data`, or add --no-deps"):
        plan_dependencies({"tool": [Dependency("db", profiles=("data",))]}, {}, "tool")
    assert plan_dependencies({"tool": [Dependency("db", is_required=False)]}, {}, "tool").awaited == []


def test_a_failing_dependency_stops_the_run_only_if_it_must_be_healthy(monkeypatch):
    services = {"db": service("failing", error="exited", instances=[instance(state="failing", crash_loop=True)])}
    show(monkeypatch, view_of(services))

    def start(**how):
        messages = []
        plan = plan_dependencies({"tool": [Dependency("db", **how)]}, services, "tool")
        start_dependencies(None, "shop", plan, messages.append)
        return messages[-1]

    assert start() == "warning: db is not ready: exited"
    with pytest.raises(ManorError, match=r"db is not ready: exited; .* --no-deps"):
        start(must_be_healthy=True)


def test_a_dependency_that_only_has_to_be_started_need_not_become_healthy(monkeypatch):
    services = {"web": service("starting", error="not installed", instances=[instance(state="starting", since=1)])}
    show(monkeypatch, view_of(services))
    messages = []
    plan = plan_dependencies({"tool": [Dependency("web", only_started=True)]}, services, "tool")
    start_dependencies(None, "shop", plan, messages.append)
    assert messages[-1] == "warning: web is not ready: not installed"


def test_scaling_up_waits_for_new_nodes_to_get_the_image(monkeypatch):
    def node(images=None, **fields):
        sandboxes = {} if images is None else {"shop": {"images": dict.fromkeys(images)}}
        report = {"id": "", "hostname": "", "at": 0, "default_sandbox": True, "sandboxes": sandboxes}
        return msgspec.convert({"report": report, **fields}, NodeInfo)

    known = {"a": node(["web.1"]), "joined": NodeInfo(), "empty": node(), "fetching": node(["db.1"])}
    known |= {"dead": node(state="dead"), "drained": node(mode={"mode": "drain"})}
    before, after = (
        ClusterView(Schedule(schedule()), known),
        ClusterView(Schedule(schedule()), dict.fromkeys(known, node(["web.1"]))),
    )
    assert scaling.nodes_without_images(before, "shop", {"web": 1, "db": 1}) == []
    views, messages = [before, before, after], []
    show(monkeypatch, lambda: views.pop(0))
    scaling.wait_for_images(Connection(None), "shop", {"web": 4}, messages.append)
    assert (views, messages) == ([], ["waiting for the image on empty, fetching, joined"])


def test_ps_calls_a_service_running_while_only_its_surplus_stops():
    web = ClusterView(Schedule(schedule()), nodes("shop/web-a.0", "shop/web-b.0")).services("shop")["web"]
    state, *_, note = ps._cells(web)
    assert (state, note) == ("running", "other instances are still stopping")


def test_wait_ends_when_every_instance_has_exited_once():
    watch, known = ExitWatch(), nodes()

    def observe(*instances):
        return watch.observe(service("running", instances=list(instances), wanted=len(instances)), known)

    assert observe(instance(0, restarts=2), instance(1)) is None
    assert observe(instance(0, restarts=2), instance(1, exited=True)) is None
    assert observe(instance(0, process="web-b"), instance(1, exited=True)) is None, "a replacement is no exit"
    crashed = instance(0, "failing", "web-b", restarts=1, error="crashed")
    assert observe(crashed, instance(1, exited=True)) == Exit(1, "crashed"), "an older node reports no status"


def test_wait_exits_with_the_status_that_the_node_reports():
    known = nodes("shop/web-a.0")
    reported = known["a"].report.instances
    reported["shop/web-a.0"] = msgspec.structs.replace(reported["shop/web-a.0"], exit_status=3)
    failed = service("failing", instances=[instance(state="failing", exited=True)], wanted=1)
    assert ExitWatch().observe(failed, known) == Exit(3, "exited with status 3")


def test_wait_gives_the_status_of_a_job_and_of_what_no_longer_runs():
    last = JobRun(id="1", node="a", status="failed", exit=3, last_line="", started=0, ended=1)
    assert ExitWatch().observe(service("job", job=JobInfo(running=True, last=last)), {}) is None
    assert ExitWatch().observe(service("job", job=JobInfo(last=last)), {}).status == 3
    assert ExitWatch().observe(service("stopped"), {}) == Exit(0, "stopped")
    assert ExitWatch().observe(None, {}) == Exit(0, "removed")
