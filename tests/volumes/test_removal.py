"""Deleting a volume deletes what was set aside of it, on every node. Nodes are directories."""

import contextlib
from types import SimpleNamespace

import msgspec
import pytest

from manor.backup.model import BackupFailed
from manor.config.errors import ManorError
from manor.features import Feature
from manor.provision.remote import RemoteFailed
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


@pytest.mark.parametrize("is_forced", [False, True])
@pytest.mark.parametrize(
    ("has_spans", "response", "behind"),
    [
        (True, ["shop/media"], ""),
        (True, [], "shop/media"),
        (True, RemoteFailed("no SSH"), "shop/media"),
        (False, [], ""),
        (False, RemoteFailed("no SSH"), ""),
        (False, BackupFailed("other", "the repository is unreachable"), "shop/db, shop/media"),
    ],
)
def test_only_yes_gives_up_writes_that_a_continuous_backup_lacks(monkeypatch, has_spans, response, behind, is_forced):
    def plan(name, is_wal):
        spans = [RestorableSpan(since=0, is_wal=is_wal)] * has_spans
        volume = SimpleNamespace(name=name, node="n1", copies=[], spans=spans, lost=False)
        return remove.RemovalPlan(volume=volume, node=None, inventory=None)

    def call(_, node, request):
        asked.append((node, request.doomed))
        if isinstance(response, Exception):
            raise response
        return SimpleNamespace(current=response)

    monkeypatch.setattr(remove.BackupNodes, "call", call)
    asked, lines = [], []
    plans = [plan("shop/db", is_wal=True), plan("shop/media", is_wal=False)]
    problem = f"the backups of {behind} may lack"
    with pytest.raises(ManorError, match=problem) if behind and not is_forced else contextlib.nullcontext():
        remove.back_up_last_writes(SimpleNamespace(say=lines.append), plans, is_forced=is_forced)
    assert asked == [("n1", ["shop/db", "shop/media"])]
    assert any(problem in line for line in lines) == (bool(behind) and is_forced)
    assert behind or not lines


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
