"""Deleting a volume deletes what was set aside of it, on every node. Nodes are directories."""

import itertools
from types import SimpleNamespace

import msgspec
import pytest

from manor.cli.data import volumes as volumes_command
from manor.cli.data.backup_list import list_backups
from manor.config.errors import ManorError, NotFound
from manor.data.backup.protocol import Response
from manor.data.volume_operations import remove
from manor.data.volume_operations.backup_nodes import BackupNodes
from manor.data.volume_operations.last_backup import back_up_last_writes
from manor.data.volume_operations.lookup import fetch_inventory
from manor.host.volumes.disk.volume import Volume
from manor.http.client import Refused
from manor.model.responses import LastBackup
from tests.data.volume_operations.test_volumes import KEY, Nodes
from tests.verwalter.scheduler.simulated_cluster import answer_to, settle

pytestmark = pytest.mark.system


class ReportingNodes(Nodes):
    """n1 has the volume."""

    def __init__(self, directory):
        super().__init__(directory)
        self.agent.send = self.send
        self.last_backups = itertools.repeat(LastBackup())
        self.attempts = []

    def send(self, method, path, body, into):
        assert (path, body["volume"]) == ("/v1/last_backup?node=n1", KEY)
        assert self.data("n1").exists()
        self.attempts.append(body["attempt"])
        if isinstance(response := next(self.last_backups), int):
            raise Refused("refused", response, {})
        return response

    def get(self, path, into=object):
        if path == "/v1/whoami":
            return SimpleNamespace(name="me", role="admin", acts_on=[])
        if path == "/v1/nodes":
            return msgspec.convert({host: {"report": self.report(host)} for host in self.play.machines}, into)
        return super().get(path, into)

    def report(self, host):
        sandboxes = {"site": {"volumes": ["data"] * self.data(host).exists()}}
        return {"id": host, "hostname": host, "at": 0, "sandboxes": sandboxes}

    def set_aside(self, host, name):
        volume = Volume(self.data(host, name))
        (volume.hidden(".replicating") / "customers").mkdir(parents=True)
        return volume.set_aside(volume.hidden(".replicating"))

    def remove_site(self):
        assert answer_to(self.play, role="site", action="remove")["ok"]
        settle(self.play)

    def plan(self, node=None):
        return remove.plan_removal(fetch_inventory(self), remove.RemoveRequest(name=KEY, node=node))

    def remove(self, node=None):
        remove.run_removals(self, [self.plan(node)], print, backup_may_fail=True)


@pytest.fixture
def nodes(tmp_path, monkeypatch):
    monkeypatch.setattr(remove, "fetch_storage", lambda _: SimpleNamespace(enabled=False, pool=None))
    return ReportingNodes(tmp_path)


@pytest.mark.parametrize(
    ("responses", "cause"),
    [
        ([409, LastBackup(running=True), LastBackup()], ""),
        ([LastBackup(error="the repository is unreachable")], "the repository is unreachable"),
        ([500], "refused"),
    ],
)
def test_only_an_option_gives_up_writes_that_a_continuous_backup_lacks(nodes, capsys, responses, cause):
    nodes.last_backups = itertools.cycle(responses)
    nodes.remove_site()
    problem = f"the last writes to {KEY} could not be backed up: {cause}"
    if cause:
        with pytest.raises(ManorError, match=problem):
            remove.run_removals(nodes, [nodes.plan()], print, backup_may_fail=False)
        assert nodes.data("n1").exists() and KEY in nodes.pins()
    nodes.remove()
    assert not nodes.data("n1").exists()
    assert (problem in capsys.readouterr().out) == bool(cause)
    assert len(nodes.attempts) == (2 if cause else len(responses))
    assert len(set(nodes.attempts)) == (2 if cause else 1)


def test_yes_does_not_waive_a_failed_last_backup(nodes, monkeypatch):
    nodes.last_backups = itertools.repeat(LastBackup(error="the repository is unreachable"))
    nodes.remove_site()
    monkeypatch.setattr(volumes_command, "inspect_removal", lambda *_: [])
    options = SimpleNamespace(name=KEY, node=None, yes=True, allow_failed_backup=False)
    with pytest.raises(ManorError, match=r"no volume was deleted, .* give them up with --allow-failed-backup"):
        volumes_command.Volumes(nodes).remove(options)
    assert nodes.data("n1").exists()
    options.allow_failed_backup = True
    volumes_command.Volumes(nodes).remove(options)
    assert not nodes.data("n1").exists()


@pytest.mark.parametrize("json", [False, True])
def test_listing_the_volumes_or_backups_of_an_unknown_name_fails(nodes, monkeypatch, capsys, json):
    monkeypatch.setattr(BackupNodes, "list_all", lambda *_, **__: Response(id="cluster"))
    with pytest.raises(NotFound, match="the project `nope` is not deployed"):
        volumes_command.Volumes(nodes).show(SimpleNamespace(json=json), "nope")
    project = SimpleNamespace(compose_name=None)
    for name in ("nope", "site/nope"):
        options = SimpleNamespace(name=name, json=json, stored=False)
        with pytest.raises(NotFound, match=f"`{name}`"):
            list_backups(SimpleNamespace(options=options, project=project), BackupNodes(nodes))
    assert "[]" not in capsys.readouterr().out
    nodes.remove_site()
    volumes_command.Volumes(nodes).show(SimpleNamespace(json=json), "site")
    assert KEY in capsys.readouterr().out


def test_files_get_their_last_backup_after_the_databases_whose_rows_name_them():
    asked = []

    def send(method, path, body, into):
        asked.append(body["volume"])
        return LastBackup()

    def volume(name, *, is_wal=False, has_database=False):
        spans = [SimpleNamespace(is_wal=is_wal)]
        return SimpleNamespace(name=name, node="n1", spans=spans, off_site=SimpleNamespace(has_database=has_database))

    volumes = [volume("uploads"), volume("postgres", is_wal=True), volume("mariadb", has_database=True)]
    back_up_last_writes(SimpleNamespace(agent=SimpleNamespace(send=send)), volumes, may_fail=False)
    assert asked == ["postgres", "mariadb", "uploads"]


def test_earlier_content_outlives_a_stale_copy_but_not_its_volume(nodes, tmp_path):
    kept = nodes.set_aside("n2", "data")
    of_another_volume = nodes.set_aside("n2", "data.1")
    for directory in (".incoming/data/data", ".shipped/data/replaced/1"):
        (nodes.data("n3", directory) / "customers").mkdir(parents=True)
    nodes.data("n2").mkdir()
    nodes.remove("n2")
    assert kept.exists() and not nodes.data("n2").exists()

    assert not nodes.attempts
    nodes.remove_site()
    nodes.remove()
    assert not nodes.data("n1").exists()
    assert list(tmp_path.rglob("customers")) == [of_another_volume / "customers"]
