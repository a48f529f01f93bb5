"""The commands on a computer without Linux, and what replaces dpkg there."""

import itertools
import re
import subprocess
import sys
from pathlib import Path

import pytest

from manor.deploy.packaging import archive, sources
from manor.deploy.packaging.versions import is_older
from tests.portable.client import bare_environment

ALL_HELP = """
from manor.cli import SUBCOMMANDS
from manor.deploy.packaging.manuals import parser_of
import importlib, pkgutil, manor.deploy.deployment
# Some modules are imported late.
for module in pkgutil.walk_packages(manor.deploy.deployment.__path__, "manor.deploy.deployment."):
    importlib.import_module(module.name)
for name in SUBCOMMANDS.keys() - {"up", "demo"}:
    assert parser_of("manor.cli:main", "manor", name).format_help().startswith("usage: manor"), name
"""


def run(directory, program, *words):
    command = [Path(sys.executable).with_name(program), *words]
    return subprocess.run(command, env=bare_environment(directory), cwd=directory, capture_output=True, text=True)


def test_every_cluster_command_loads(tmp_path):
    result = run(tmp_path, "python", "-c", ALL_HELP)
    assert (result.returncode, result.stderr) == (0, "")


@pytest.mark.parametrize("command", ["manor up", "manor demo", "lithos_tree", "cantal-agent", "verwalter"])
def test_a_linux_only_command_says_so(tmp_path, command):
    result = run(tmp_path, *command.split())
    assert result.returncode == 1
    assert result.stderr.startswith(f"{command}: needs Linux; ") and result.stderr.count("\n") == 1


def test_doctor_checks_only_what_a_client_needs(tmp_path):
    result = run(tmp_path, "manor", "doctor")
    assert [line.split()[1] for line in result.stdout.splitlines()] == ["ssh", "containers"]


@pytest.mark.parametrize(("pattern", "is_valid"), [("5..", True), ("(5", False)])
def test_a_query_is_checked_without_re2(tmp_path, pattern, is_valid):
    program = "import sys; from manor.cantal.query_client import query_problem; print(not query_problem(sys.argv[1]))"
    assert run(tmp_path, "python", "-c", program, f'up{{code=~"{pattern}"}}').stdout == f"{is_valid}\n"


def test_a_compose_file_is_written_and_resolved(tmp_path):
    (tmp_path / "Dockerfile").write_text("FROM scratch\nEXPOSE 80\n")
    assert "wrote: compose.yaml" in run(tmp_path, "manor", "init").stdout
    assert "settle the warnings" in run(tmp_path, "manor", "config").stderr
    written = tmp_path / "compose.yaml"
    written.write_text(re.sub(r"(?m)^x-unsettled: .*\n", "", written.read_text()))
    assert "build:" in run(tmp_path, "manor", "config").stdout


@pytest.mark.system
def test_versions_are_ordered_as_by_dpkg():
    versions = [
        "1.0",
        "1.00",
        "1.0~dev0+git20260102",
        "1.0~dev0+git20260110",
        "1.0a",
        "1.0+b",
        "1.0-2",
        "1:0.9",
        "1.10",
    ]
    for version, other in itertools.product(versions, repeat=2):
        expected = subprocess.run(["dpkg", "--compare-versions", version, "lt", other]).returncode == 0
        assert is_older(version, other) == expected, (version, other)


def test_the_control_file_is_read_back(tmp_path):
    content = archive.pack_deb({"control": archive.File(b"Package: a\n")}, [])
    (tmp_path / "whole.deb").write_bytes(content)
    (tmp_path / "cut.deb").write_bytes(content[:150])
    assert [archive.read_control(tmp_path / name) for name in ("whole.deb", "cut.deb")] == ["Package: a\n", ""]


@pytest.mark.slow
@pytest.mark.parametrize(("machine", "python"), [("aarch64", "3.15"), ("aarch64", "3.14"), ("x86_64", "3.11")])
def test_the_dependencies_have_macos_wheels(machine, python, monkeypatch):
    monkeypatch.setenv("MACOSX_DEPLOYMENT_TARGET", "14.0")
    command = [
        Path(sys.executable).with_name("uv"), "pip", "compile", "--quiet", "pyproject.toml", "--only-binary=:all:",
        f"--python-platform={machine}-apple-darwin", f"--python-version={python}",
        "--constraint=requirements.lock",
    ]  # fmt: skip
    result = subprocess.run(command, cwd=sources.SHARE, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    assert "msgspec==" in result.stdout and "josepy==" not in result.stdout
