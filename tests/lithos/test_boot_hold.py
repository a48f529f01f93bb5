"""What a node starts after a boot, and when."""

import json

import msgspec
import pytest
from msgspec.structs import replace

from manor.host.lithos_files.applied_schedule import ScheduledDaemon
from manor.host.lithos_files.container import DataVolume, Persistent
from manor.host.lithos_files.master_config import MasterConfig, Places
from manor.host.lithos_files.state import InstanceStatus
from manor.lithos.boot_hold import BootHold
from manor.model.limits import SCHEDULE_AWAITED_S
from tests.lithos.desired_state import container, entry, instance

BOOTED_AT = 5000.0  # a container's clock does not begin at 0
LATE_S = SCHEDULE_AWAITED_S + 1
VOLUMES = {
    "shop/web.0": None,
    "shop/reader.0": DataVolume(name="data", read_only=True),
    "shop/cache.0": DataVolume(),
    "shop/db.0": DataVolume(name="data"),
    "blog/files.0": Persistent(path="/files"),
}
ALL = {"web", "reader", "cache", "db", "files"}


def with_volume(name, volume):
    return replace(instance(name), container=container(volumes={"/data": volume} if volume else {}))


class Node:
    def __init__(self, root):
        self.root = root
        self.config = MasterConfig(runtime_dir=str(root), services_file=str(root / "services.json"))
        self.places = Places.of(self.config, root / "master.yaml")
        self.places.processes.mkdir()
        self.instances = [with_volume(*item) for item in VOLUMES.items()]
        self.configure("shop", "web", "reader", "cache", "db")
        self.configure("blog", "files")

    def configure(self, sandbox, *processes):
        entries = {name: {"image": entry().image, "config": entry().config} for name in processes}
        self.places.processes_file(sandbox).write_text(json.dumps(entries))

    def apply(self, boot_id, nodes=3, **sandboxes):
        (self.root / "applied.json").write_text(json.dumps({"boot_id": boot_id, "nodes": nodes, **sandboxes}))

    def record_volume(self, generation):
        labels = {"shop/data": {"id": "a", "generation": generation}}
        (self.root / "volumes.json").write_text(json.dumps({"labels": labels}))

    def fail_to_render(self, nodes=3, generation=5, boot_id="second", **entries):
        """Get a schedule with these entries of `shop`, which the processes file does not follow."""
        daemons = {"shop": {name: msgspec.to_builtins(ScheduledDaemon.of(wanted)) for name, wanted in entries.items()}}
        generations = {"shop/data": generation} if generation else {}
        self.apply(boot_id, nodes, applied=["blog"], pending=["shop"], daemons=daemons, generations=generations)

    def start_master(self, boot_id="second", after_s=0, earlier=()):
        self.hold = BootHold(self.config, self.places, boot_id, BOOTED_AT + after_s, earlier)

    def held(self, after_s):
        now = BOOTED_AT + after_s
        return {one.name.process for one in self.instances if self.hold.holds(one, self.instances, now)}


@pytest.fixture
def node(tmp_path):
    return Node(tmp_path)


@pytest.fixture
def booted(node):
    node.apply("first")
    node.start_master()
    return node


@pytest.mark.parametrize(
    ("nodes", "at_first", "in_the_end"), [(1, set(), set()), (2, ALL, set()), (3, ALL, {"db", "files"})]
)
def test_what_starts_without_a_leader_depends_on_the_size_of_the_cluster(node, nodes, at_first, in_the_end):
    node.apply("first", nodes, applied=["shop", "blog"])
    node.start_master()
    assert node.held(0) == node.held(SCHEDULE_AWAITED_S - 1) == at_first
    assert node.held(LATE_S) == node.held(86_400) == in_the_end


def test_without_an_orchestrator_nothing_is_held_or_written(node):
    node.start_master()
    assert node.held(0) == set()
    assert not node.places.boot_hold.exists()


def test_removing_the_orchestrator_ends_the_wait(booted):
    (booted.root / "applied.json").unlink()
    assert booted.held(1) == set()


def test_a_damaged_record_confirms_nothing(node):
    (node.root / "applied.json").write_text("{")
    node.start_master()
    assert node.held(0) == ALL
    assert node.held(LATE_S) == {"db", "files"}


def test_a_sandbox_is_released_by_itself_and_for_good(booted):
    booted.apply("second", applied=["shop"], pending=["blog"])
    assert booted.held(1) == {"files"}
    booted.apply("second", pending=["shop", "blog"])
    booted.start_master(after_s=2)
    assert booted.held(2) == {"files"}


def test_a_sandbox_of_no_role_waits_for_all_roles(booted):
    booted.apply("second", applied=["shop"], pending=["other"])
    assert booted.held(1) == {"files"}
    booted.apply("second", applied=["shop", "other"])
    assert booted.held(2) == set()


def test_a_confirmation_counts_only_once_the_master_has_loaded_the_new_file(booted):
    booted.configure("shop", "web")
    booted.apply("second", applied=["shop", "blog"])
    assert booted.held(1) == ALL - {"files"}
    booted.instances = booted.instances[:1]
    assert booted.held(2) == set()


def test_a_restart_of_the_master_neither_ends_nor_prolongs_the_wait(booted):
    booted.start_master(after_s=60)
    assert booted.held(60) == ALL
    assert booted.held(LATE_S) == {"db", "files"}


def test_an_upgrade_is_no_boot(node):
    node.apply("second", pending=["shop", "blog"])
    node.start_master(earlier=[InstanceStatus(name="shop/db.0", image="", config="", state="ready", since=0)])
    assert node.held(0) == set()


def test_an_override_holds_for_one_boot(booted):
    booted.places.boot_override.touch()
    assert booted.held(1) == set()
    booted.start_master("third")  # with a runtime directory on disk
    assert booted.held(1) == ALL


def test_an_unchanged_service_starts_without_a_render_and_stays_released(booted):
    booted.record_volume(5)
    booted.fail_to_render(db=entry(), cache=replace(entry(), image="newer"), web=replace(entry(), instances=0))
    assert booted.held(1) == {"web", "reader", "cache"}
    assert booted.held(LATE_S) == {"web", "reader"}, "they are not meant to run; the old cache is better than none"
    booted.apply("second", pending=["shop"])
    booted.start_master(after_s=2)
    assert "db" not in booted.held(2)


@pytest.mark.parametrize(
    "schedule",
    [
        {},
        {"db": replace(entry(), instances=0)},
        {"db": replace(entry(), image="newer")},
        {"db": replace(entry(), variables={"a": "b"})},
        {"db": entry(), "generation": 6},
        {"db": entry(), "generation": None},
        {"db": entry(), "boot_id": "first"},
    ],
    ids=["moved", "stopped", "updated", "reconfigured", "replaced", "elsewhere", "earlier boot"],
)
def test_a_database_that_the_schedule_does_not_confirm_stays_held(booted, schedule):
    booted.record_volume(5)
    booted.fail_to_render(**schedule)
    assert "db" in booted.held(1) & booted.held(LATE_S)


def test_a_rendered_database_waits_for_the_record_of_its_volume(booted):
    booted.record_volume(5)
    booted.apply("second", applied=["shop", "blog"], generations={"shop/data": 6})
    assert booted.held(1) == booted.held(LATE_S) == {"db", "reader"}
    booted.record_volume(6)
    assert booted.held(LATE_S + 1) == set()


def test_a_node_of_two_starts_no_database_that_it_knows_to_be_stale(node):
    node.record_volume(5)
    node.apply("first", 2)
    node.start_master()
    node.fail_to_render(2, generation=None, web=entry())
    assert node.held(LATE_S) == {"db", "reader", "cache"}
