"""The script behind .ci/run and `make nightly`."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[1]
TESTS = """
import pytest

@pytest.fixture
def node():
    raise OSError("no boot")

def test_passes(): pass
def test_skips(): pytest.skip("needs a tape drive")
def test_fails(): raise ValueError("output\\n" * 50 + "disk full")
def test_needs_a_node(node): pass
"""


def run_stages(directory, *stages):
    environment = {"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [ROOT / "scripts/run-stages", *stages]
    result = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True)
    return result.returncode, result.stdout.partition("==== Summary\n")[2]


def test_all_stages_run_and_the_summary_names_each_failure_once(tmp_path):
    (tmp_path / "test_a.py").write_text(TESTS)
    (tmp_path / "test_b.py").write_text("import missing")
    tests = f"{shlex.quote(sys.executable)} -m pytest -p tests.failure_log -p xdist.plugin -n 1 --basetemp=temporary"
    status, summary = run_stages(tmp_path, tests, "exit 3", "true")
    assert status == 1
    assert re.findall(r"(?m)^(\w+) +\d+:\d\d ", summary) == ["FAILED", "FAILED", "ok", "FAILED"]
    assert re.findall(r"::(\w+)\n +(.*)", summary) == [
        ("test_fails", "ValueError: output"),
        ("test_needs_a_node", "OSError: no boot"),
    ]
    assert "1 skipped in test_a.py: needs a tape drive\n" in summary
    for cause in ("disk full", "No module named 'missing'", "exit 3: exit status 3\n  no test failed"):
        assert summary.count(cause) == 1


def test_a_stage_without_pytest_names_its_failure_too(tmp_path):
    script = "from tests.failure_log import record_failure; record_failure('step 7', 'a row is lost'); exit(1)"
    status, summary = run_stages(tmp_path, shlex.join([sys.executable, "-c", script]))
    assert status == 1
    assert summary.endswith("  step 7\n      a row is lost\n")


def test_the_status_is_zero_if_all_stages_pass(tmp_path):
    status, summary = run_stages(tmp_path, "true", "true")
    assert status == 0
    assert [line.split()[0] for line in summary.splitlines()] == ["ok", "ok", "ok"]


def test_a_resumed_run_repeats_only_what_has_not_passed_on_this_source(tmp_path):
    checkout = tmp_path / "checkout"
    subprocess.run(["git", "init", "-q", checkout], check=True)
    (checkout / "code.py").write_text("one")
    stages = (tmp_path / "passed", "echo first >> ../runs", "echo second >> ../runs; test -e ../fixed")

    def results():
        status, summary = run_stages(checkout, "--status", *stages)
        return status, [line.split()[0] for line in summary.splitlines()]

    assert run_stages(checkout, "--resume", *stages)[0] == 1
    assert results() == (1, ["ok", "due"])
    (tmp_path / "fixed").touch()
    (checkout / "README.md").write_text("prose")
    assert run_stages(checkout, "--resume", *stages)[0] == 0
    assert (tmp_path / "runs").read_text().split() == ["first", "second", "second"]
    assert results() == (0, ["ok", "ok"])
    (checkout / "code.py").write_text("two")
    assert results() == (1, ["due", "due"])
