"""Released programs pass node reports to the scheduler's parts as documents, and get documents back."""

import json
from types import SimpleNamespace

import pytest

from manor.model import role_state
from manor.model.declaration import read_declaration
from manor.model.reports import NodeReport, Reports
from manor.model.rules import nodes
from manor.model.views.listings import describe_nodes
from manor.verwalter.scheduler.endpoints import instances_of
from manor.volumes.policy.copies import has_copy

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")

SANDBOXES = {"site": {"images": {"web.1": None}, "volumes": ["data"]}}
INSTANCES = {"site/web.0": {"state": "ready", "since": 1, "address": "10.0.0.2"}}
REPORT = {"id": "1", "hostname": "a", "at": 0, "sandboxes": SANDBOXES, "instances": INSTANCES}
NODES = {"a": {"state": "alive", "report": REPORT}}


def test_a_node_holds_documents_that_the_rules_can_read():
    read = nodes.read_nodes(read_declaration(b"schema: 1\nroles: {}", "roles.yaml"), NODES, {}, 0)["a"]
    built = nodes.Node("a", "alive", "active", False, True, {}, {}, (), SANDBOXES, INSTANCES, {}, {})
    for node in (read, built):
        assert (node.sandboxes, node.instances, node.ingress) == (SANDBOXES, INSTANCES, {})
        assert node.has_image("site", "web.1") and not node.has_image("site", "web.2")
        assert has_copy(node, "site/data")
    assert has_copy(SimpleNamespace(sandboxes=SANDBOXES), "site/logs") is False
    assert nodes.machine_labels({"labels": {"ssd": True, "rack": 3}}) == {"ssd": "true", "rack": "3"}


def test_the_table_of_reports_is_read_and_written_as_documents():
    reports = Reports()
    reports.by_id = {"1": REPORT}
    reports.put(NodeReport(id="2", hostname="b", at=0), 7)
    reports.move_times(10)
    assert {id: report["at"] for id, report in reports.by_id.items()} == {"1": 10, "2": 17}
    del reports.by_id["1"]
    assert list(reports.latest) == ["2"]


def test_a_part_of_the_input_is_enough():
    schedule = {"nodes": {"a": {"roles": {"site": {"daemons": {"web": {}}}}}}}
    assert instances_of(schedule, document={"nodes": NODES})["site"]["web"][0]["address"] == "10.0.0.2"
    document = {"parents": [schedule], "parent_info": [{"hash": "h", "timestamp": 5}]}
    assert role_state.read_parents(document) == [role_state.Parent("h", 5, schedule)]
    assert describe_nodes(NODES, {})["a"].report.container_format == 1


def test_a_report_is_edited_in_place():
    reports = Reports()
    reports.put(NodeReport(id="1", hostname="a", at=0, instances={}), 0)
    documents = reports.by_id
    documents["1"]["instances"]["site/web.0"] = {"state": "ready", "since": 1}
    assert reports.latest["1"].instances["site/web.0"].state == "ready"
    reports.doubt_readiness("1")
    assert json.loads(json.dumps(documents))["1"]["instances"]["site/web.0"]["state"] == "starting"
