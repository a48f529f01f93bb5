"""Every test has a stage, every stage has a make target, and every slow test has a package that selects it."""

import datetime
import json
import os
import re
import subprocess
import sys

import pytest

from tests.stages import coverage
from tests.stages.__main__ import ROOT, STAGE_VARIABLES, exclude_other_runs, nightly_commands
from tests.stages.inputs import Checkout
from tests.stages.table import BY_TARGET, STAGES, Schedule, home_of, is_below

TODAY = datetime.date(2027, 1, 1)


@pytest.fixture(scope="module")
def checkout():
    if not (ROOT / ".git").exists():
        pytest.skip("this is no git checkout")
    return Checkout(ROOT)


def targets(*schedules):
    return [stage.target for stage in STAGES if stage.schedule in schedules]


@pytest.mark.parametrize(
    ("path", "markers", "target"),
    [
        ("tests/cli/test_a.py", {"system"}, "test"),
        ("tests/cli/test_a.py", {"simulate"}, "test"),
        ("tests/lithos/test_a.py", set(), "test"),
        ("tests/lithos/test_a.py", {"system"}, "test-containers"),
        ("tests/lithos/test_a.py", {"system", "slow"}, "test-slow"),
        ("tests/cli/test_a.py", {"slow"}, "test-slow"),
        ("tests/cli/test_a.py", {"slow", "example"}, "test-examples"),
        ("tests/data/backup/test_a.py", {"slow", "backups"}, "test-backups"),
        ("tests/system/test_demo.py", {"slow", "smoke"}, "test-smoke"),
        ("tests/data/storage/nightly/test_a.py", {"slow"}, "test-storage"),
        ("tests/machines/test_a.py", set(), "test-machines"),
    ],
)
def test_a_test_has_the_stage_of_its_directory_or_marker(path, markers, target):
    assert home_of(path, markers).target == target


def test_the_makefile_gives_pytest_each_stage():
    recipes = re.findall(r"(?m)^([a-z -]+):.*\n((?:\t.*\n)+)", (ROOT / "Makefile").read_text())
    recipe_of = {target: recipe for names, recipe in recipes for target in names.split()}
    for stage in STAGES:
        program = stage.program and stage.program.removesuffix(".py").removesuffix("/__main__").replace("/", ".")
        assert (f"-m {program} " if program else "--stage=$@ ") in recipe_of[stage.target]


def test_no_variable_that_reduces_a_stage_reaches_a_night():
    makefile = (ROOT / "Makefile").read_text()
    recipes = [re.search(rf"(?m)^(\S+ )?{stage.target}( \S+)?:.*\n((\t.*\n)+)", makefile)[3] for stage in STAGES]
    constants = set(re.findall(r"(?m)^(\w+) = ", makefile))
    assert set(re.findall(r"\$\(([A-Z]+)\b", "".join(recipes))) - constants == {"ARGS", *STAGE_VARIABLES}


def test_a_second_run_is_refused(tmp_path):
    exclude_other_runs(tmp_path)
    script = f"from tests.stages.__main__ import *; exclude_other_runs(Path({str(tmp_path)!r}))"
    second = subprocess.run([sys.executable, "-c", script], cwd=ROOT, capture_output=True, text=True)
    assert (second.returncode, second.stderr) == (1, f"another run uses {tmp_path}; wait for it to end\n")


def test_ci_and_the_github_workflow_run_their_stages():
    commands = re.findall(r'"make ([^"]+)"', (ROOT / ".ci/run").read_text())
    in_ci = {"lint", *targets(Schedule.CI)}
    assert {word for command in commands for word in command.split() if word[0] != "-"} == in_ci
    at_night, on_push = re.findall(r"'(\[[^']*)'", (ROOT / ".github/workflows/ci.yml").read_text())
    assert set(json.loads(on_push)) == in_ci
    assert json.loads(at_night) == targets(Schedule.NIGHTLY, Schedule.ROTATION)


def test_a_night_ends_with_the_stages_whose_results_are_oldest(tmp_path):
    for target, time in {"test-storage": 300, "test-soaks": 200, "test-machines": 100}.items():
        (tmp_path / target).mkdir()
        (tmp_path / target / "oldest").touch()
        os.utime(tmp_path / target / "oldest", (time, time))
    order = [command.split()[1] for command in nightly_commands(STAGES, tmp_path, TODAY)]
    assert sorted(order) == sorted(targets(Schedule.NIGHTLY, Schedule.ROTATION))
    assert order[: len(targets(Schedule.NIGHTLY))] == targets(Schedule.NIGHTLY)
    assert order[-3:] == ["test-machines", "test-soaks", "test-storage"]


def test_random_faults_have_a_time_budget_and_each_days_own_seed(tmp_path):
    days = (TODAY, TODAY, TODAY + datetime.timedelta(days=1))
    first, resumed, tomorrow = (nightly_commands([BY_TARGET["chaos"]], tmp_path, day)[0] for day in days)
    assert re.fullmatch(r"make chaos MINUTES=\d+ SEED=\d+", first)
    assert first == resumed != tomorrow


def test_the_table_of_packages_names_only_what_exists():
    rows = {f"src/manor/{name}": row for name, row in coverage.PACKAGES.items()} | coverage.OTHER_PATHS
    paths = [*rows, *(f"tests/{name}" for row in rows.values() for name in row.split())]
    assert [path for path in paths if not (ROOT / path).exists()] == []


def test_some_package_selects_each_test_outside_ci(checkout):
    rows = [*coverage.PACKAGES, *coverage.PACKAGES.values(), *coverage.OTHER_PATHS.values()]
    selected = [f"tests/{name}" for row in rows for name in row.split()]
    slow = [
        path
        for path in checkout.tests
        if home_of(path, set()).schedule is not Schedule.CI or re.search(r"mark\.slow\b", (ROOT / path).read_text())
    ]
    assert len(slow) > 50
    assert [path for path in slow if not is_below(path, [*selected, "tests/stages"])] == []


def test_a_change_selects_the_tests_that_cover_it(checkout):
    def covering(*paths):
        return coverage.covering_tests(checkout, set(paths))

    assert "tests/data/backup/test_cluster.py" in covering("src/manor/data/backup/restic.py")
    assert "tests/vagga/test_examples.py" not in covering("src/manor/data/backup/restic.py")
    assert covering("src/manor/new_package/module.py") == covering("requirements.lock") == checkout.tests
    assert covering("tests/system/test_nodes.py") == {"tests/system/test_nodes.py"}
    assert "tests/system/test_nodes.py" in covering("docs/servers/nodes.md")
    assert "tests/system/test_nodes.py" not in covering("docs/concepts.md")
    assert "tests/image_delivery/test_restarts.py" not in covering("docs/concepts.md")
    assert covering() == set()
    assert coverage.unlisted_paths({"notes.txt", "docs/concepts.md", "web/index.html"}) == ["notes.txt"]


def test_make_help_names_every_target():
    shown = subprocess.check_output(["make", "--silent", "help"], cwd=ROOT, text=True)
    declared = re.search(r"(?m)^\.PHONY: help (.*)", (ROOT / "Makefile").read_text())[1].split()
    assert set(declared) - set(shown.split()) == set()
    assert re.search(r"each night +(.*)", shown)[1].split() == targets(Schedule.NIGHTLY)
