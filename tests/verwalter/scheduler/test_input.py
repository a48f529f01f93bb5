"""The scheduler's input: its JSON for custom schedulers, and how the built-in one decodes it."""

from types import SimpleNamespace
from unittest.mock import Mock

import msgspec
import pytest

from manor.model.reports import CommandContainer, Instance, Job, NodeReport, Reports, RoleReport
from manor.verwalter.scheduler.engines import SchedulerFailed, Sources, load
from manor.verwalter.scheduler.input import build_input
from tests.verwalter.scheduler.inputs import members_of

ROLES = b"schema: 1\nroles: {site: {template: t/v1, daemons: {web: {instances: 1}}}}"


def report_at(now, state="ready"):
    return NodeReport(
        id="1",
        hostname="a",
        at=now,
        roles={"site": RoleReport(ok=True, deployment="d", at=now - 1)},
        instances={"site/web-a.0": Instance(state=state, since=now - 2)},
        jobs={"ended": Job(status="done", started=now - 4, ended=now - 3), "open": Job(status="running", started=now)},
        commands={"site/cmd.shell.7": CommandContainer(since=now - 5)},
    )


def run_round(document):
    return load(Sources(directory="v1", files={"roles.yaml": ROLES}))(document, False).schedule


def input_with(**report):
    report = {"sandboxes": {"site": {"images": {"web.1": None}}}, "instances": {}, **report}
    return {
        "now": 1000,
        "runtime": {"site": {"v1": {"daemons": {"web": {"image": "web.1", "config": "/web.yaml"}}}}},
        "nodes": {"a": {"state": "alive", "report": report}},
        "partition": {"majority": True},
    }


def test_a_custom_scheduler_gets_the_documented_json_with_times_on_the_leaders_clock():
    leader = Mock(
        identity=SimpleNamespace(id="1", name="a.lan", hostname="a", host="192.0.2.1", cluster="shop"),
        membership=SimpleNamespace(members={}, outsiders={}, known=[], responsive=[]),
        election=SimpleNamespace(epoch=3),
        settings=SimpleNamespace(roles_from_releases=True, allow_minority_cluster=False),
        given_up=set(),
        errors_counted=lambda: 2,
    )
    reports = Reports()
    reports.put(report_at(500), now_ms=900)
    built = build_input(
        leader,
        reports,
        SimpleNamespace(values={}, troubles=[SimpleNamespace(path="x.yaml", message="invalid")]),
        now_ms=1000,
        parents=[SimpleNamespace(data={"vars": {}}, hash="h", timestamp=800, origin="1", epoch=2)],
        restored=False,
        actions={},
        round_number=7,
        metrics={},
        metrics_errors={},
    )
    node = {"id": "1", "name": "a.lan", "address": "192.0.2.1", "self": True, "state": "alive", "silence_ms": 0}
    expected = {
        "now": 1000,
        "current_host": "a",
        "current_id": "1",
        "cluster": "shop",
        "epoch": 3,
        "round": 7,
        "parents": [{"vars": {}}],
        "parent_info": [{"hash": "h", "timestamp": 800, "origin": "1", "epoch": 2, "host": "a"}],
        "actions": {},
        "runtime": {},
        "roles_from_releases": True,
        "runtime_errors": [{"path": "x.yaml", "message": "invalid"}],
        "nodes": {"a": {**node, "errors": 2, "report": report_at(900)}},
        "metrics": {},
        "metrics_errors": {},
        "partition": {"total": 1, "responsive": 1, "majority": True, "minority_allowed": False},
    }
    assert msgspec.json.encode(built) == msgspec.json.encode(expected)


def test_a_report_that_differs_only_in_its_times_is_no_change():
    reports = Reports()
    assert reports.put(report_at(500), now_ms=900)
    assert not reports.put(report_at(600), now_ms=1010)
    assert reports.put(report_at(600, "stopping"), now_ms=1010)


@pytest.mark.parametrize(
    "odd",
    [
        {"later_field": [1]},
        {"jobs": None, "at": 0.5},
        {"network": "down", "killed_servers": [7]},
        {"instances": {"other/db-a.0": {"state": "hibernating", "stores": 3}}},
        {"sandboxes": {"site": {"images": {"web.1": None}, "free_gib": "plenty"}, "other": None}},
    ],
)
def test_an_odd_report_does_not_change_the_schedule(odd):
    schedule = run_round(input_with(**odd))
    assert list(schedule["nodes"]["a"]["roles"]["site"]["daemons"]) == ["web-a"]
    assert schedule == run_round(input_with())


def test_an_odd_value_does_not_hide_a_running_instance():
    instances = {"site/db-a.0": {"state": "stopping", "since": 5.5, "database": "data", "open_ports": "all"}}
    report = members_of({"a": {"report": {"instances": instances}}})["a"].report
    assert report.instances == {"site/db-a.0": Instance(state="stopping", since=5, database="data")}


def test_a_document_that_is_no_input_fails_the_round():
    with pytest.raises(SchedulerFailed, match=r"input is invalid: .* `nodes`"):
        run_round({"roles": {}})
