"""Calls reach nodes of every release, and both ways to infer features agree with the released code."""

import os
import re
import runpy
import shutil
import subprocess

import pytest

from manor import shell
from manor.features import OLDER_RELEASES, Feature, has_feature
from manor.model.reports import NodeReport
from manor.packaging.sources import SHARE
from manor.provision.remote import THIS_MACHINE, NodeTooOld, Remote, RemoteFailed, RootRefused
from manor.shell import shell_script
from manor.volume_operations.access import VolumeAccess
from tests.provision.installed_node import installed_node
from tests.system.releases import FIRST, FOURTH, SECOND, THIRD, require

# A text that a package of the source has, if the release has the feature.
EVIDENCE = {
    Feature.BACKUP_TOOLS: ("backup", '"measure"'),
    Feature.BACKUPS: ("backup", '"back-up"'),
    Feature.CERTIFICATES: ("verwalter", "/v1/certificates"),
    Feature.DELETE_VOLUME: ("verwalter", "/v1/delete_volume"),
    Feature.MAINTENANCE: ("verwalter/ingress", "maintenance"),
    Feature.ONE_OFF: ("lithos", "--one-off"),
    Feature.PROCESSES: ("lithos", '"--processes"'),
    Feature.RECORD: ("provision", "node-key"),
    Feature.SELF_TEST: ("lithos", "--self-test"),
    Feature.SHIPPED_LOG: ("verwalter", "/v1/logs/shipped"),
    Feature.TEE: ("lithos", "--tee"),
    Feature.TRANSFERS: ("transfer", "manor-transfer@"),
    Feature.VOLUMES: ("verwalter", "send-in-place"),
}


@pytest.mark.parametrize("commit", [FIRST, SECOND, THIRD, FOURTH, "56ac7a2b"])
def test_inferred_features_are_those_of_the_release(tmp_path, commit):
    def grep(path, text):
        command = ["git", "-C", SHARE, "grep", "-hFe", text, commit, "--", f"src/manor/{path}"]
        return subprocess.run(command, capture_output=True, text=True).stdout

    require(commit)
    expected = {feature for feature, evidence in EVIDENCE.items() if grep(*evidence)}
    node = installed_node(tmp_path, [release.module for release in OLDER_RELEASES if grep(release.module, "import")])
    listing = shell_script("features") + 'for name; do ! has_feature "$name" || echo "$name"; done'
    assert set(node.run(listing, *Feature).split()) == expected
    formats = re.findall(r"(\w+): Final = (\d+)", grep("verwalter/scheduler/reports.py", "_FORMAT:"))
    report = NodeReport(id="a", hostname="a", at=0, **{name.lower(): int(number) for name, number in formats})
    assert {feature for feature in Feature if has_feature(report, feature)} == expected


def test_a_reported_list_is_not_second_guessed():
    report = NodeReport(id="a", hostname="a", at=0, state_format=2, ingress_format=3, features=["calls", "later"])
    assert [feature for feature in Feature if has_feature(report, feature)] == [Feature.CALLS]


def test_scripts_outlive_the_package_that_setup_replaces(tmp_path):
    package = shutil.copytree(shell.__path__[0], tmp_path / "shell")
    loaded = runpy.run_path(str(package / "__init__.py"))
    shutil.rmtree(package)
    assert loaded["shell_script"]("call") == shell_script("call")


def volume_state(node, key):
    transfer = VolumeAccess(None, None, print)
    transfer.remote = lambda _: node
    return transfer.on_node("a", "state", key)


@pytest.mark.parametrize(
    ("modules", "program"),
    [(None, "manor.cli.node_calls"), (["verwalter/volume_files.py"], "manor.verwalter.volume_files")],
)
def test_a_call_starts_python_once(tmp_path, modules, program):
    node = installed_node(tmp_path, modules)
    (tmp_path / "master.yaml").write_text("{}")
    (tmp_path / "sandboxes").mkdir()
    (tmp_path / "sandboxes/site.yaml").write_text(f"image-dir: /images\nown-ids: true\nvolumes-dir: {tmp_path}\n")
    (tmp_path / "data").mkdir()
    assert volume_state(node, "site/data") == "present"
    assert (tmp_path / "started").read_text().split() == [program]
    with pytest.raises(RemoteFailed, match=r"other.*exit status 1") as failure:
        volume_state(node, "other/data")
    assert failure.type is RemoteFailed


def test_a_node_without_the_feature_runs_nothing(tmp_path):
    with pytest.raises(NodeTooOld, match="manor setup"):
        volume_state(installed_node(tmp_path, []), "site/data")
    assert not (tmp_path / "started").exists()


@pytest.mark.parametrize(
    ("sudo", "error"), [("echo Passwort fehlt >&2; exit 1", RootRefused), ('shift; exec "$@"', RemoteFailed)]
)
def test_a_refusal_by_sudo_is_not_told_by_its_words(tmp_path, monkeypatch, sudo, error):
    for name, script in (("id", "echo 1000"), ("sudo", sudo)):
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.defpath}")
    with pytest.raises(RemoteFailed) as failure:
        Remote(THIS_MACHINE).run("echo 'sudo: cannot be installed' >&2; exit 1")
    assert failure.type is error
