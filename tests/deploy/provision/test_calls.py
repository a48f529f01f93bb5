"""Calls to a node over SSH, and their check of its protocol number."""

import os
import runpy
import shutil

import pytest

from manor.data.volume_operations.access import VolumeAccess
from manor.deploy.client.protocol_check import Rule, applying
from manor.deploy.provision.remote import THIS_MACHINE, CallRefused, Remote, RemoteFailed, RootRefused
from manor.host import shell
from manor.host.shell import shell_script
from manor.model.protocol import PROTOCOL
from tests.deploy.provision.installed_node import installed_node


def test_scripts_outlive_the_package_that_setup_replaces(tmp_path):
    package = shutil.copytree(shell.__path__[0], tmp_path / "shell")
    loaded = runpy.run_path(str(package / "__init__.py"))
    shutil.rmtree(package)
    assert loaded["shell_script"]("call") == shell_script("call")


def volume_state(node, key):
    transfer = VolumeAccess(None, None, print)
    transfer.remote = lambda _: node
    return transfer.on_node("a", "state", key)


def node_with_volume(home, protocol=PROTOCOL):
    node = installed_node(home, protocol)
    (home / "master.yaml").write_text("{}")
    (home / "sandboxes").mkdir()
    (home / "sandboxes/site.yaml").write_text(f"image-dir: /images\nown-ids: true\nvolumes-dir: {home}\n")
    (home / "data").mkdir()
    return node


@pytest.mark.parametrize(
    ("protocol", "message"), [(None, "is older .* `manor setup`$"), (PROTOCOL + 1, "is newer .* upgrade manor here$")]
)
def test_only_a_command_that_changes_something_is_refused_by_another_protocol(tmp_path, protocol, message):
    node = node_with_volume(tmp_path, protocol)
    with applying(Rule.REFUSE), pytest.raises(CallRefused, match=f"^{node.login}: manor there {message}"):
        volume_state(node, "site/data")
    assert not (tmp_path / "started").exists()
    for rule in (Rule.WARN, Rule.EXEMPT):
        with applying(rule):
            assert volume_state(node, "site/data") == "present"


@applying(Rule.REFUSE)
def test_a_call_starts_python_once(tmp_path):
    node = node_with_volume(tmp_path)
    assert volume_state(node, "site/data") == "present"
    assert (tmp_path / "started").read_text().split() == ["manor.cli.node_calls"]
    with pytest.raises(RemoteFailed, match=r"other.*exit status 1") as failure:
        volume_state(node, "other/data")
    assert failure.type is RemoteFailed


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
