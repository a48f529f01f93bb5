"""What `manor node start-services` starts and leaves out, by the real scheduler's schedule."""

from types import SimpleNamespace

import msgspec
import pytest

from manor.cli.nodes import start, status
from manor.data.volume_operations.evidence import ClusterKnowledge, Contact, Evidence, _without_leader
from manor.data.volume_operations.start_plan import plan_start
from manor.host.volumes.inspection import InspectedInstance, Inspection
from manor.host.volumes.presence import Label
from manor.model.health.node_checks import _liveness
from manor.model.health.snapshot import HealthSnapshot
from manor.model.names import name_instance
from manor.model.responses import Kind, NodeInfo, Status
from manor.model.schedule_parts import Schedule, ScheduleResponse
from manor.model.volumes.pin import VolumePin
from tests.verwalter.scheduler.simulated_cluster import after, answer_to
from tests.verwalter.scheduler.test_new_volumes import NODES, Cluster, service

KEY = "shop/rows"
DB, WEB, FILES = "shop/db-a.0", "shop/web-a.0", "shop/files-a.0"


class Booted(Cluster):
    """The database's node has died. It held `db`, `web`, and `files`, which writes to a host path."""

    def __init__(self):
        super().__init__("shop")
        self.deploy(db=service("rows"), web=service(instances=3), files=service())
        self.node = self.settle()["rows"]
        self.other = min(set(NODES) - {self.node})
        pin = Schedule(self.play.schedule).pins[KEY]
        self.label = Label(id=pin.id, generation=pin.generation)
        self.play.machines[self.node].off_since = self.play.now
        self.play.machines[self.node].instances.clear()
        after(self.play, 2)

    def act(self, role="shop", **action):
        assert answer_to(self.play, role=role, **action)["ok"]
        after(self.play, 0.5)

    def restore_elsewhere(self):
        self.act("_cluster", action="unlock_volume", volume=KEY, node=self.other, filled=True)

    def plan(self, knowledge=None, *, is_held=True):
        instances = [
            InspectedInstance(name=name, is_held=is_held, writes_to_host=name == FILES, volumes=volumes)
            for name, volumes in {DB: [KEY], WEB: [], FILES: []}.items()
        ]
        inspection = Inspection(assigned={KEY: self.label}, instances=instances)
        schedule = self.play.schedule
        knowledge = knowledge or ClusterKnowledge(
            leader=self.other, schedule=Schedule(schedule), pins=Schedule(schedule).pins
        )
        return plan_start(Evidence(node=self.node, contact=Contact.ROOT), inspection, knowledge)

    def is_offered(self):
        nodes = {self.node: msgspec.convert({"state": "unmanaged"}, NodeInfo)}
        snapshot = HealthSnapshot(
            now=1, status=Status(), nodes=nodes, from_leader=True, schedule=Schedule(self.play.schedule), roles={}
        )
        (problem,) = _liveness(snapshot)
        return "start-services" in problem.remedy


@pytest.fixture
def booted():
    return Booted()


def reason(plan, instance):
    return next(
        finding.message
        for finding in plan.findings
        if finding.message.startswith(f"{name_instance(instance)} is left out")
    )


def test_a_database_whose_volume_is_still_there_starts_and_a_moved_host_writer_does_not(booted):
    plan = booted.plan()
    assert (plan.starting, plan.left_out, plan.fences) == ([DB, WEB], [FILES], {})
    assert f"it has moved to {booted.hosts('files')[0]}" in reason(plan, FILES)
    assert booted.is_offered()


def test_a_stale_copy_is_fenced_below_the_generation_in_which_it_could_return(booted):
    booted.restore_elsewhere()
    plan = booted.plan()
    assert plan.starting == [WEB] and f"is on {booted.other} now" in reason(plan, DB)
    assert booted.label.generation <= plan.fences[KEY] < Schedule(booted.play.schedule).pins[KEY].generation
    assert not booted.is_offered()


@pytest.mark.parametrize(
    ("change", "text"),
    [
        (lambda booted: booted.act(action="scale", daemon="db", count=0), "it was stopped"),
        (lambda booted: booted.act(action="remove"), "it was removed"),
        (lambda booted: booted.act("_cluster", action="lock_volume", volume=KEY, id="a"), "is being moved"),
    ],
)
def test_a_service_that_the_leader_no_longer_wants_is_left_out_and_not_offered(booted, change, text):
    change(booted)
    plan = booted.plan()
    assert DB not in plan.starting and text in reason(plan, DB)
    assert plan.fences == {} and not booted.is_offered()
    assert booted.plan(is_held=False).left_out == []


def test_the_copy_of_a_deleted_volume_is_fenced(booted):
    booted.act(action="remove")
    booted.act("_cluster", action="forget_volume", volume=KEY)
    plan = booted.plan()
    assert "was deleted" in reason(plan, DB) and plan.fences == {KEY: booted.label.generation}


def test_without_any_knowledge_everything_starts(booted):
    assert booted.plan(ClusterKnowledge()).starting == [DB, WEB, FILES]


@pytest.mark.parametrize(("later_by", "fenced"), [(1, [KEY]), (-1, [])])
def test_without_a_leader_only_a_later_generation_on_another_node_counts(booted, later_by, fenced):
    claim = {KEY: VolumePin(host=booted.other, ts=booted.label.generation + later_by)}
    assert list(booted.plan(_without_leader(booted.node, {}, [claim])).fences) == fenced


@pytest.mark.parametrize(("own_epoch", "is_started"), [(1, False), (3, True), (None, True)])
def test_without_a_leader_only_a_newer_schedule_stops_a_service(booted, own_epoch, is_started):
    envelopes = {} if own_epoch is None else {booted.node: ScheduleResponse(booted.play.schedule, own_epoch)}
    booted.act(action="scale", daemon="db", count=0)
    envelopes[booted.other] = ScheduleResponse(booted.play.schedule, epoch=2)
    assert (DB in booted.plan(_without_leader(booted.node, envelopes, [])).starting) == is_started


@pytest.mark.parametrize(("later_by", "command"), [(1, "manor doctor"), (-1, "manor node start-services")])
def test_without_a_leader_status_withdraws_an_override_that_would_start_nothing(booted, monkeypatch, later_by, command):
    inspection = Inspection(
        assigned={KEY: booted.label}, instances=[InspectedInstance(name=DB, is_held=True, volumes=[KEY])]
    )
    evidence = Evidence(node=booted.node, contact=Contact.ROOT, inspection=inspection)
    pins = {KEY: VolumePin(host=booted.other, ts=booted.label.generation + later_by)}
    monkeypatch.setattr(start, "gather_evidence", lambda *_: evidence)
    monkeypatch.setattr(start, "ask_cluster", lambda *_: ClusterKnowledge(pins=pins))
    cluster = SimpleNamespace(file=SimpleNamespace(hosts=[SimpleNamespace(name=booted.node)]), remote=str)
    snapshot = HealthSnapshot(now=1, status=Status(), nodes={}, from_leader=False, schedule=Schedule(), roles={})
    offer = ("manor", "node", "start-services")
    problem = snapshot.problem(Kind.AWAITING_SCHEDULE, "critical", "", remedy="", command=offer, nodes=[booted.node])
    assert status._without_refused_override(cluster, problem).command == command
