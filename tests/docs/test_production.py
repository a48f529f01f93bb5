"""The production checklist agrees with `manor doctor`. The nodes' responses are simulated."""

import re
from types import SimpleNamespace

import pytest

from manor.cli import doctor
from manor.cli.doctor import cluster as checks
from manor.cli.doctor import cluster as cluster_checks
from manor.cli.doctor import production
from manor.config.errors import ManorError
from manor.data.backup.protocol import Response
from manor.data.volume_operations.access import VolumeAccess
from manor.data.volume_operations.backup_nodes import BackupNodes
from manor.deploy.provision.clusters import Cluster, ClusterFile, Host
from manor.model.backup_status import Drill, NodeBackups, VolumeBackupStatus
from manor.model.responses import NodeInfo, Problem
from manor.model.schedule_parts import Schedule
from tests.docs.pages import DOCS, commands, is_shown

PAGE = (DOCS / "production.md").read_text()
WITHOUT_SSH = {"check_size", "check_encryption", "check_problems", "check_production"}
DRILLED = VolumeBackupStatus(since=1, last_good=2, drill=Drill(time=3, text="db became healthy on it"))


@pytest.fixture
def site(tmp_path, monkeypatch):
    """A healthy cluster that meets no other item of the checklist."""
    site = SimpleNamespace(
        addresses=["203.0.113.1", "203.0.113.2"],
        repository="id",
        statuses={"shop/data": VolumeBackupStatus(since=1, last_good=2)},
        receivers=[],
    )

    def schedule():
        pins = {key: {"host": "node1", "ts": 1} for key in ("shop/data", "shop/uploads", "shop/cache", "blog/data")}
        for key in ("blog/data", "shop/cache"):
            pins[key]["backups"] = [{"ts": 1, "file": "1.tar.gz", "hosts": ["node1", "node2"]}]
        for key, status in site.statuses.items():
            pins[key]["off_site"] = {"ts": status.last_good}
        roles = {"shop": {"sandbox": "shop", "no_backup": ["cache"]}}
        return Schedule({"roles": roles, "state": {"_cluster": {"volumes": pins}}})

    def open_cluster(*_, **__):
        addresses = {f"node{number}": address for number, address in enumerate(site.addresses, 1)}
        hosts = tuple(Host(login=name, name=name, address=address) for name, address in addresses.items())
        return Cluster("default", tmp_path, ClusterFile(hosts=hosts))

    def respond(*_):
        return Response(id=site.repository, status=NodeBackups(volumes=site.statuses))

    agent = SimpleNamespace(get=lambda *_: {"node1": NodeInfo(), "node2": NodeInfo()})
    selected = [check for check in checks.CLUSTER_CHECKS if check.__name__ in WITHOUT_SSH]
    monkeypatch.setattr(checks, "CLUSTER_CHECKS", selected)
    monkeypatch.setattr("manor.cli.project.kept", lambda: ["default"])
    monkeypatch.setattr(Cluster, "open", open_cluster)
    monkeypatch.setattr(Cluster, "remote", lambda _, host: host)
    monkeypatch.setattr(Cluster, "any_agent", lambda *_: agent)
    monkeypatch.setattr(VolumeAccess, "schedule", lambda _: schedule())
    monkeypatch.setattr(BackupNodes, "call", respond)
    monkeypatch.setattr(cluster_checks, "fetch_problems", lambda _: SimpleNamespace(problems=[]))
    monkeypatch.setattr(production, "list_receivers", lambda _: site.receivers)
    return site


def run_doctor(capsys):
    assert doctor.main(["--cluster", "default"]) == 0
    return capsys.readouterr().out


def test_each_item_is_a_finding_and_each_finding_an_item(site):
    cluster = Cluster.open("default")
    findings = checks.check_cluster(cluster, cluster.file.hosts)
    items = re.findall(r"(?m)^\| `(.+?)` \|", PAGE)
    assert sorted(finding.at.removeprefix("node1: ") for finding in findings) == sorted(items)


def test_the_page_shows_real_output_and_warnings_exit_with_0(site, capsys):
    [(typed, shown)] = commands(PAGE)
    output = run_doctor(capsys)
    assert typed == "manor doctor --cluster default"
    assert [line for line in shown if not is_shown(line, output)] == []


def test_following_the_checklist_ends_all_warnings(site, capsys):
    site.addresses = ["10.0.0.1", "10.0.0.2", "10.0.0.3"]
    site.statuses = dict.fromkeys(("shop/data", "shop/uploads", "blog/data"), DRILLED)
    site.receivers = ["mail"]
    assert run_doctor(capsys).split() == ["ok", "cluster", "no", "problems"]


def test_off_site_backups_that_are_disabled_are_warned_of(site, capsys):
    site.statuses["blog/data"] = DRILLED
    site.repository = ""
    assert "blog/data gets no new backups; run `manor backup enable REPOSITORY --cluster default`" in run_doctor(capsys)


@pytest.mark.parametrize(
    ("owner", "function", "what"),
    [
        (production, "list_receivers", "alerts"),
        (BackupNodes, "call", "node1: off-site"),
        (BackupNodes, "inventory", "off-site"),
    ],
)
def test_an_item_that_cannot_be_checked_does_not_pass(site, capsys, monkeypatch, owner, function, what):
    def fail(*_):
        raise ManorError("no response")

    monkeypatch.setattr(owner, function, fail)
    assert is_shown(f"warning {what} unknown: no response", run_doctor(capsys))


@pytest.mark.parametrize(("severity", "status"), [("warning", 0), ("critical", 1)])
@pytest.mark.parametrize("cluster", ["default", "root@node1"])
def test_a_critical_problem_of_manor_status_fails_the_check(site, capsys, monkeypatch, cluster, severity, status):
    problem = Problem(kind="node_dead", severity=severity, message="node2 is dead", remedy="", since=0)
    monkeypatch.setattr(cluster_checks, "fetch_problems", lambda _: SimpleNamespace(problems=[problem]))
    assert doctor.main(["--cluster", cluster]) == status
    assert re.search(f"(?m)^{severity} .*node2 is dead", capsys.readouterr().out)
    doctor.main(["--cluster", cluster, "--json"])
    assert ('"verdict": "lacking"' in capsys.readouterr().out) == bool(status)
