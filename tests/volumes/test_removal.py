"""Deleting a volume deletes what was set aside of it, on every node. Nodes are directories."""

from types import SimpleNamespace

import msgspec
import pytest

from manor.config.errors import ManorError
from manor.features import Feature
from manor.volume_operations import remove
from manor.volume_operations.lookup import fetch_inventory
from manor.volumes.disk.volume import Volume
from manor.volumes.pin import RestorableSpan
from tests.verwalter.scheduler.simulated_cluster import answer_to, settle
from tests.volume_operations.test_volumes import KEY, Nodes

pytestmark = pytest.mark.system


class ReportingNodes(Nodes):
    """n1 has the volume, and is older than the others."""

    def get(self, path, into=object):
        if path == "/v1/whoami":
            return SimpleNamespace(name="me", role="admin", acts_on=[])
        if path == "/v1/nodes":
            return msgspec.convert({host: {"report": self.report(host)} for host in self.play.machines}, into)
        return super().get(path, into)

    def report(self, host):
        sandboxes = {"site": {"volumes": ["data"] * self.data(host).exists()}}
        features = [] if host == "n1" else msgspec.to_builtins(list(Feature))
        return {"id": host, "hostname": host, "at": 0, "sandboxes": sandboxes, "features": features}

    def set_aside(self, host, name):
        volume = Volume(self.data(host, name))
        (volume.hidden(".replicating") / "customers").mkdir(parents=True)
        return volume.set_aside(volume.hidden(".replicating"))

    def remove(self, node=None):
        plan = remove.plan_removal(fetch_inventory(self), remove.RemoveRequest(name=KEY, node=node))
        remove.run_removal(self, plan, print)


@pytest.mark.parametrize(
    ("current", "is_forced", "outcome"), [(["shop/media"], False, ""), ([], False, "error"), ([], True, "warning")]
)
def test_only_yes_gives_up_writes_that_a_continuous_backup_lacks(monkeypatch, current, is_forced, outcome):
    def plan(name, is_wal):
        volume = SimpleNamespace(name=name, node="n1", copies=[], spans=[RestorableSpan(since=0, is_wal=is_wal)])
        return remove.RemovalPlan(volume=volume, node=None, inventory=SimpleNamespace(live_nodes={"n1"}))

    monkeypatch.setattr(remove.BackupNodes, "catch_up", lambda _, project, nodes, doomed: {*current} & {*doomed})
    lines = []
    plans = [plan("shop/db", is_wal=True), plan("shop/media", is_wal=False)]
    try:
        remove.back_up_last_writes(SimpleNamespace(say=lines.append), plans, is_forced=is_forced)
    except ManorError as error:
        lines.append(f"error: {error}")
    assert [line.partition(":")[0] for line in lines] == [outcome] * bool(outcome)
    assert all("the backups of shop/media may lack" in line for line in lines)


def test_earlier_content_outlives_a_stale_copy_but_not_its_volume(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(remove, "fetch_storage", lambda _: SimpleNamespace(enabled=False, pool=None))
    nodes = ReportingNodes(tmp_path)
    kept = nodes.set_aside("n2", "data")
    of_another_volume = nodes.set_aside("n2", "data.1")
    for directory in (".incoming/data/data", ".shipped/data/replaced/1"):
        (nodes.data("n3", directory) / "customers").mkdir(parents=True)
    nodes.data("n2").mkdir()
    nodes.remove("n2")
    assert kept.exists() and not nodes.data("n2").exists()

    assert answer_to(nodes.play, role="site", action="remove")["ok"]
    settle(nodes.play)
    nodes.remove()
    assert not nodes.data("n1").exists()
    assert list(tmp_path.rglob("customers")) == [of_another_volume / "customers"]
    assert "n1 keeps any earlier content in site/.replaced/data.*" in capsys.readouterr().out
