"""The copies that nodes have for themselves: their pins, by the real scheduler, their coverage and their restores."""

import msgspec
import pytest

from manor.data.backup.history import UnclearChoice
from manor.model.protocol import UNSTATED_PROTOCOL
from manor.model.responses import NodeInfo
from manor.model.schedule_parts import Schedule
from manor.model.views.protection import UnnamedData, backup_coverage
from manor.model.views.volumes import take_inventory
from tests.data.backup.test_restore_plan import DATA, facts, pin, plan, steps, taken
from tests.verwalter.scheduler.simulated_cluster import after, answer_to, edit_input, running, settle, simulate, site

SPOOL = "shop/spool"


class Cluster:
    """`web` runs on each node. `copies` has the nodes that report its volume."""

    def __init__(self, role=""):
        self.play = simulate(site("{per-node: 1}", "volumes: [data]", role=role))
        self.copies, self.not_upgraded = set(self.play.machines), set()
        edit_input(self.play, self.report)

    def report(self, document):
        self.nodes = document["nodes"]
        for host, node in self.nodes.items():
            node["report"]["sandboxes"]["site"]["volumes"] = ["data"] * (host in self.copies)
            if host in self.not_upgraded:
                node["report"]["protocol"] = UNSTATED_PROTOCOL

    @property
    def schedule(self):
        return Schedule(self.play.schedule)

    def members(self):
        identity = {"id": "", "hostname": "", "at": 0}
        nodes = {
            host: {"report": identity | {"sandboxes": one["report"]["sandboxes"]}} for host, one in self.nodes.items()
        }
        return msgspec.convert(nodes, dict[str, NodeInfo])

    def coverage(self, unnamed=()):
        return backup_coverage(self.schedule, self.members(), unnamed, lambda _: True)

    def names(self, *hosts):
        return [f"site/data@{host}" for host in sorted(hosts or self.play.machines)]


def test_each_copy_is_covered_while_it_exists_also_after_its_service_is_removed():
    cluster = Cluster()
    settle(cluster.play)
    assert (list(cluster.coverage().covered), cluster.schedule.pins) == (cluster.names(), {})
    copy = take_inventory(cluster.schedule, cluster.members()).volumes["site/data@n2"]
    assert (copy.node, copy.users, copy.lost) == ("n2", ["site/web"], False)
    ids = {key: one.id for key, one in cluster.schedule.all_pins.items()}

    assert answer_to(cluster.play, role="site", action="remove")["ok"]
    after(cluster.play, 1)
    assert {key: one.id for key, one in cluster.coverage().covered.items()} == ids

    cluster.copies.remove("n2")
    after(cluster.play, 1)
    assert list(cluster.coverage().covered) == cluster.names(*cluster.copies)


def test_what_gets_no_backup_is_missed_unless_the_user_has_chosen_that():
    cluster = Cluster()
    cluster.not_upgraded = {"n2"}
    settle(cluster.play)
    anonymous = UnnamedData(sandbox="site", service="web", path="/uploads", is_anonymous=True)
    on_host = UnnamedData(sandbox="site", service="web", path="/srv", is_anonymous=False)
    coverage = cluster.coverage([anonymous, on_host])
    assert list(coverage.missed) == ["/uploads of site/web", "site/data@n2"]
    assert list(coverage.left_out) == ["/srv of site/web"]

    cluster = Cluster(role="no-backup: [data]")
    settle(cluster.play)
    coverage = cluster.coverage()
    assert (coverage.covered, coverage.missed, list(coverage.left_out)) == ({}, {}, cluster.names())


def test_a_lock_stops_the_service_on_one_node_and_the_copy_cannot_move():
    cluster = Cluster()
    settle(cluster.play)
    on_copy = {"role": "_cluster", "volume": "site/data@n2", "id": "one"}
    assert "cannot move" in answer_to(cluster.play, action="check_volume_move", node="n1", **on_copy)["error"]
    assert answer_to(cluster.play, action="lock_volume", reason="a load", **on_copy)["ok"]
    assert not cluster.schedule.all_pins["site/data@n2"].lock.stopped
    after(cluster.play, 1)
    assert cluster.schedule.all_pins["site/data@n2"].lock.stopped
    assert {host for host, _ in running(cluster.play)} == cluster.copies - {"n2"}
    assert answer_to(cluster.play, action="unlock_volume", **on_copy)["ok"]
    settle(cluster.play)
    assert {host for host, _ in running(cluster.play)} == cluster.copies


def with_copies(*hosts, pins=None, snapshots=()):
    own = {f"{SPOOL}@{host}": pin(host) for host in hosts}
    backups = [taken(2, one, volume=key) for key, one in own.items()]
    return facts([*backups, *snapshots], own if pins is None else pins)


def test_each_copy_goes_back_to_its_own_node_unless_another_is_named():
    cluster = with_copies("a", "b", "dead")
    both = {f"{SPOOL}@a": ("a2", "a"), f"{SPOOL}@b": ("b2", "b")}
    assert steps(cluster) == steps(cluster, SPOOL) == both
    assert plan(cluster).hazards == [] and f"{SPOOL}@dead is not restored" in plan(cluster).warnings[0]
    assert steps(cluster, f"{SPOOL}@b") == {f"{SPOOL}@b": ("b2", "b")}
    assert steps(cluster, f"{SPOOL}@dead", node="b") == {f"{SPOOL}@b": ("dead2", "b")}
    assert steps(cluster, f"{SPOOL}@a", into="staging") == {"staging/spool@a": ("a2", "a")}
    with pytest.raises(UnclearChoice, match=f"`manor backup restore {SPOOL}@dead --node NODE`"):
        plan(cluster, f"{SPOOL}@dead")


def test_a_dead_nodes_copy_does_not_hold_up_its_other_volumes():
    pins = {DATA: pin("dead"), f"{SPOOL}@dead": pin("dead"), f"{SPOOL}@a": pin("a")}
    cluster = with_copies("a", "dead", pins=pins, snapshots=[taken(2, pin("dead"))])
    assert steps(cluster, scope="lost", node="b") == {DATA: ("dead2", "b")}
    assert plan(cluster, scope="lost").hazards == []


def test_a_new_cluster_without_the_nodes_of_any_copy_needs_consent():
    [hazard] = plan(with_copies("old", pins={}, snapshots=[taken(2)])).hazards
    assert f"{SPOOL}@old is not restored" in hazard


def test_no_directory_is_restored_twice():
    pinned = taken(3, volume=SPOOL)
    assert steps(with_copies("a", pins={SPOOL: pin()}, snapshots=[pinned])) == {SPOOL: ("a3", "a")}
    with pytest.raises(UnclearChoice, match="have the same directory"):
        plan(with_copies("a", pins={}, snapshots=[pinned]))
