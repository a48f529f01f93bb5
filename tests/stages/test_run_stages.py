"""The script behind .ci/run and `make nightly`."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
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
    assert re.findall(r"(?m)^(\w+) +\d+:\d\d  CPU +\d+:\d\d ", summary) == ["FAILED", "FAILED", "ok", "FAILED"]
    assert re.findall(r"::(\w+)\n +(.*)", summary) == [
        ("test_fails", "ValueError: output"),
        ("test_needs_a_node", "OSError: no boot"),
    ]
    assert "1 skipped in test_a.py: needs a tape drive\n" in summary
    for cause in ("disk full", "No module named 'missing'", "exit 3: exit status 3\n  no test failed"):
        assert summary.count(cause) == 1


@pytest.mark.parametrize("death", ["os._exit(0)", "os.kill(os.getpid(), 9)", "pytest.exit('', returncode=0)"])
def test_a_test_that_ends_pytest_is_named_and_a_broken_file_stops_no_other(tmp_path, death):
    (tmp_path / "test_a.py").write_text("import missing")
    (tmp_path / "test_b.py").write_text(f"import os, pytest\ndef test_dies(): {death}")
    status, summary = run_stages(tmp_path, f"{shlex.quote(sys.executable)} -m pytest -p tests.failure_log", "true")
    assert status == 1
    assert re.findall(r"(?m)^(ok|FAILED) ", summary) == ["FAILED", "ok", "FAILED"]
    assert summary.endswith("  test_b.py::test_dies\n      pytest died after this test began\n")


def test_a_stage_without_pytest_names_its_failure_too(tmp_path):
    script = "from tests.failure_log import record_failure; record_failure('step 7', 'a row is lost'); exit(1)"
    status, summary = run_stages(tmp_path, shlex.join([sys.executable, "-c", script]))
    assert status == 1
    assert summary.endswith("  step 7\n      a row is lost\n")


def test_the_status_is_zero_if_all_stages_pass(tmp_path):
    status, summary = run_stages(tmp_path, "true", "true")
    assert status == 0
    assert [line.split()[0] for line in summary.splitlines()] == ["ok", "ok", "ok"]


def test_a_stage_shows_the_cpu_time_of_processes_that_are_not_its_children(tmp_path):
    work = "import pathlib, time\nwhile time.process_time() < 3: pass\npathlib.Path('done').touch()"
    stage = f"(setsid {shlex.join([sys.executable, '-c', work])} &); until test -e done; do sleep 0.2; done"
    _, summary = run_stages(tmp_path, stage)
    minutes, seconds = re.search(r"CPU +(\d+):(\d\d)", summary).groups()
    assert 60 * int(minutes) + int(seconds) >= 2


def results(directory, *arguments):
    status, summary = run_stages(directory, *arguments)
    return status, re.findall(r"(?m)^(ok|due|later|partly|FAILED) ", summary)


def test_a_resumed_run_repeats_only_what_has_not_passed_on_its_inputs(tmp_path):
    (tmp_path / "inputs").write_text("first one\nsecond one\n")
    digest = """f() { grep "$(echo "$1" | cut -d ' ' -f 2)" inputs | tr -d ' '; }; f"""
    stages = ("passed", digest, "echo first >> runs", "echo second >> runs; test -e fixed")

    assert run_stages(tmp_path, "--resume", *stages)[0] == 1
    assert results(tmp_path, "--status", *stages) == (1, ["ok", "due"])
    (tmp_path / "fixed").touch()
    assert run_stages(tmp_path, "--resume", *stages)[0] == 0
    assert (tmp_path / "runs").read_text().split() == ["first", "second", "second"]
    assert results(tmp_path, "--status", *stages) == (0, ["ok", "ok"])
    (tmp_path / "inputs").write_text("first two\nsecond one\n")
    assert results(tmp_path, "--status", *stages) == (1, ["due", "ok"])


def test_a_stage_that_ran_out_of_time_has_not_passed(tmp_path):
    stages = ("--optional", 'touch "$STAGE_UNFINISHED"', "true")
    assert results(tmp_path, "--resume", "passed", "true", "--until", "0", *stages) == (0, ["later", "later", "ok"])
    assert results(tmp_path, "--resume", "passed", "true", *stages) == (0, ["partly", "ok", "ok"])
    assert results(tmp_path, "--status", "passed", "true", *stages) == (1, ["due", "ok"])


def test_a_run_fails_if_a_fixed_stage_did_not_run_to_its_end(tmp_path):
    resume = ("--resume", "passed", "true")
    assert results(tmp_path, *resume, "--until", "0", "true", "--optional", ":") == (1, ["later", "later", "partly"])
    assert results(tmp_path, *resume, 'touch "$STAGE_UNFINISHED"') == (1, ["partly", "partly"])


def test_a_failure_with_another_seed_cancels_the_pass_of_that_stage(tmp_path):
    stages = ("passed", "true", "test 1 = 1", "true")
    assert results(tmp_path, "--resume", *stages)[0] == 0
    assert results(tmp_path, "--resume", "passed", "true", "test 1 = 2")[0] == 1
    assert results(tmp_path, "--status", *stages) == (1, ["due", "ok"])


def test_a_stage_that_skipped_a_test_stays_due(tmp_path):
    stages = ("passed", "true", 'echo "needs a tape drive" > "$STAGE_SKIP_LOG"')
    assert results(tmp_path, "--resume", *stages) == (0, ["ok", "ok"])
    assert results(tmp_path, "--status", *stages) == (1, ["due"])
