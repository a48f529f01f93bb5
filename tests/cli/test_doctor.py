"""`manor doctor` on the local machine. tests/machines runs it under a real systemd with cgroup v2."""

import json
import os
from types import SimpleNamespace

import pytest

from manor.cli import doctor
from manor.cli.doctor import cluster, machine, resource_limits
from manor.cli.doctor.machine import cluster_key
from manor.config.findings import Severity
from manor.host.kernel import cgroups


def test_every_requirement_has_a_line_and_only_a_lacking_one_fails(capsys):
    status = doctor.main(["--json"])
    verdicts = {finding["what"]: finding["verdict"] for finding in json.loads(capsys.readouterr().out)}
    assert {"kernel", "bubblewrap", "manor-init", "overlayfs", "control groups", "rsync", "machine id"} <= set(verdicts)
    assert status == ("lacking" in verdicts.values())


@pytest.mark.parametrize(
    ("release", "verdict"), [("5.6.0", "lacking"), ("5.11.9", "lacking"), ("5.12.0-1", "warning"), ("6.1.0", "ok")]
)
def test_minimum_kernel(monkeypatch, capsys, release, verdict):
    monkeypatch.setattr(os, "uname", lambda: SimpleNamespace(release=release))
    monkeypatch.setattr(doctor, "CHECKS", (machine.kernel,))
    assert doctor.main([]) == (verdict == "lacking")
    assert capsys.readouterr().out.startswith(verdict)


def test_an_old_bubblewrap_is_reported_with_the_options_it_lacks(tmp_path, monkeypatch):
    bwrap = tmp_path / "bwrap"
    bwrap.write_text("#!/bin/sh\necho --bind SRC DEST --perms OCTAL --size BYTES\n")
    bwrap.chmod(0o755)
    monkeypatch.setattr("manor.host.container.launch.BWRAP", str(bwrap))
    finding = next(machine.launcher())
    assert finding.severity is Severity.ERROR
    assert "lacks --bind-fd, --ro-bind-fd;" in finding.message


def test_a_controller_that_systemd_has_not_enabled_is_reported(tmp_path, monkeypatch):
    (tmp_path / "master.yaml").write_text("cgroup-name: apps.slice\n")
    (tmp_path / "apps.slice").mkdir()
    (tmp_path / "apps.slice/cgroup.controllers").write_text("io memory pids\n")
    layout = cgroups.Layout((cgroups.Hierarchy(tmp_path, "cgroup2", "", ("cpu", "memory", "pids")),))
    monkeypatch.setattr(cgroups, "layout", lambda: layout)
    monkeypatch.setattr(resource_limits, "MASTER_CONFIG", tmp_path / "master.yaml")
    (finding,) = resource_limits.check_cgroups()
    assert finding.severity is Severity.WARNING
    assert finding.message == "cpu limits have no effect: not enabled in apps.slice"
    assert finding.remedy == "set CPUWeight=100 in lithos.service"


def test_only_a_node_needs_a_cluster_key(tmp_path, monkeypatch):
    monkeypatch.setattr("manor.http.trust.keys.CLUSTER_KEY_FILE", tmp_path / "cluster.key")
    monkeypatch.setattr("manor.cli.doctor.machine.DEFAULT_MASTER_CONFIG", tmp_path / "master.yaml")
    assert [finding.severity.name for finding in cluster_key()] == ["PASSED"]
    (tmp_path / "master.yaml").touch()
    assert [finding.severity.name for finding in cluster_key()] == ["WARNING"]


@pytest.mark.parametrize(
    "fields", [{}, {"severity": "error", "message": "5.6", "remedy": "upgrade"}], ids=["older node", "current node"]
)
def test_the_findings_of_a_node_keep_their_verdict_and_remedy(fields):
    rows = [{"what": "kernel", "verdict": "lacking", "text": "5.6; upgrade"} | fields]
    rows.append({"what": "ssh", "verdict": "ok", "text": "/usr/bin/ssh"})
    (finding,) = cluster._remote_findings(SimpleNamespace(login="a", run=lambda *_: json.dumps(rows)))
    assert (finding.severity, str(finding)) == (Severity.ERROR, "a: kernel: 5.6; upgrade")
    assert finding.remedy == fields.get("remedy", "")
