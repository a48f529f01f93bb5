"""The plugins that select a stage's tests and resume it, in a small checkout of its own."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
HEADER = "import pytest\nfrom checks import ran\n"
FILES = {
    ".gitignore": "*.log\nresults/\n.nightly/\n__pycache__/\n",
    "pytest.ini": "[pytest]\npythonpath = src\nfilterwarnings = ignore\n",
    "src/checks.py": "def ran(name):\n    with open('ran.log', 'a') as log: print(name, file=log)\n",
    "src/other.py": "",
    "docs/guide.md": "",
    "docs/concepts.md": "",
    "tests/a/test_harness.py": f"{HEADER}def test(): ran('harness')\ndef unused(): import tests.shared.harness\n",
    "tests/b/test_page.py": f"{HEADER}PAGE = 'docs/guide.md'\ndef test(): ran('page')\n",
    "tests/b/sample.yaml": "",
    "tests/c/test_simulation.py": f"{HEADER}@pytest.mark.simulate\ndef test(): ran('simulation')\n",
    "tests/shared/harness.py": "",
}
ALL = ["harness", "page", "simulation"]


def write(root, files):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


@pytest.fixture
def root(tmp_path):
    subprocess.run(["git", "init", "-q", tmp_path], check=True)
    write(tmp_path, FILES)
    return tmp_path


def run(root, *options, status=0, remember=("--results=results",)):
    """Return the names of the tests that ran."""
    (root / "ran.log").write_text("")
    plugins = ["-p", "tests.stages.results", "-p", "tests.stages.selection", "-p", "no:cacheprovider"]
    environment = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "STAGE_UNFINISHED": "unfinished.log"}
    command = [sys.executable, "-P", "-m", "pytest", *plugins, *remember, *options]
    done = subprocess.run(command, cwd=root, env=environment | {"PATH": os.environ["PATH"]}, capture_output=True)
    assert done.returncode == status, done.stdout + done.stderr
    return (root / "ran.log").read_text().split()


def test_an_edit_makes_only_the_tests_due_that_depend_on_it(root):
    assert run(root) == ALL
    for name, due in {
        "docs/concepts.md": [],
        "docs/guide.md": ["page"],
        "tests/b/sample.yaml": ["page"],
        "tests/a/test_harness.py": ["harness"],
        "tests/shared/harness.py": ["harness"],
        "src/other.py": ["harness", "page"],
        "src/checks.py": ALL,
    }.items():
        write(root, {name: FILES[name] + "# edited\n"})
        assert run(root) == due, name


def test_only_the_tests_that_did_not_pass_are_repeated(root):
    tests = """
def test_fails(): ran("fails"); assert False
def test_passes(): ran("passes")
def test_skips(): ran("skips"); pytest.skip()
"""
    write(root, {"tests/test_mixed.py": HEADER + tests})
    options = ("--stage=test", "-p", "xdist.plugin", "-n1")
    assert run(root, *options, status=1) == [*ALL, "fails", "passes", "skips"]
    assert run(root, *options, status=1) == ["fails", "skips"]


def test_a_file_that_becomes_executable_has_changed(root):
    run(root)
    (root / "tests/b/sample.yaml").chmod(0o755)
    assert run(root) == ["page"]


def test_a_failed_teardown_makes_its_whole_file_due(root):
    tests = """
@pytest.fixture(scope="module")
def leftovers():
    yield (found := [])
    assert not found

def test_spoils(leftovers): ran("spoils"); leftovers.append("a node")
def test_is_last(leftovers): ran("last")
"""
    write(root, {"tests/test_shared.py": HEADER + tests})
    run(root, status=1)
    assert run(root, status=1) == ["spoils", "last"]


def test_a_pass_does_not_count_if_an_input_was_edited_meanwhile(root):
    edit = "def test(): ran('editor'); os.utime('tests/b/sample.yaml', (1, 1))\n"
    write(root, {"tests/a/test_editor.py": f"{HEADER}import os\n{edit}"})
    assert run(root) == ["editor", *ALL]
    assert (root / "unfinished.log").exists()
    assert run(root) == ["page"]


def test_a_stage_without_tests_fails(root):
    assert run(root, "--stage=test-soaks", status=pytest.ExitCode.USAGE_ERROR) == []


def test_with_a_time_limit_the_oldest_results_come_first(root):
    oldest = root / "results/test/oldest"
    assert run(root, "--stage=test", "--until=1") == []
    assert (root / "unfinished.log").exists()
    assert run(root, "--stage=test", "-k", "harness") == ["harness"]
    assert oldest.stat().st_mtime == 0
    write(root, {"src/other.py": "changed = True"})
    assert run(root, "--stage=test", "--until=1e12") == ["page", "simulation", "harness"]
    assert oldest.stat().st_mtime > 0


def test_a_test_that_needs_preparation_runs_only_in_its_stage(root):
    test = f"{HEADER}@pytest.mark.backups\ndef test(): ran('backups')\n"
    write(root, {"tests/data/backup/test_database.py": test})
    write(root, {"tests/host/databases/sample.sql": "", "tests/lithos/fingerprints/sample.sql": ""})
    assert run(root) == ALL
    assert run(root, "--stage=test-backups") == ["backups"]

    write(root, {"tests/a/test_misplaced.py": test})
    assert run(root, status=pytest.ExitCode.USAGE_ERROR) == []


def test_a_failure_in_a_plain_run_cancels_the_remembered_passes(root):
    source = f"{HEADER}import os\ndef test(): ran('flaky'); assert not os.path.exists('broken.log')\n"
    write(root, {"tests/d/test_flaky.py": source, ".nightly/passed/make-test/digest": "ok"})
    nightly = ("--results=.nightly", "--stage=test")
    assert "flaky" in run(root, remember=nightly)
    (root / "broken.log").touch()
    run(root, remember=(), status=1)
    (root / "broken.log").unlink()
    assert not (root / ".nightly/passed/make-test").exists()
    assert run(root, remember=nightly) == ["flaky"]
