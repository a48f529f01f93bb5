"""`--whole-files` builds on xdist's internals, which an upgrade may change."""

import re
import subprocess
import sys
from pathlib import Path

TESTS = """
import pytest

pytestmark = [{mark}]

@pytest.mark.parametrize("number", range(3))
def test_step(number): pass
"""


def test_files_that_share_a_lock_share_a_worker_and_keep_their_order(tmp_path):
    alone = 'pytest.mark.alone("scheduling")'
    for name, mark in {"a": alone, "b": alone, "c": ""}.items():
        (tmp_path / f"test_{name}.py").write_text(TESTS.format(mark=mark))
    options = ["-v", "-n2", "-p", "xdist.plugin", "-p", "tests.scheduling", "--whole-files", "--basetemp=temporary"]
    environment = {"PYTHONPATH": str(Path(__file__).parents[1]), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", *options]
    output = subprocess.check_output(command, cwd=tmp_path, env=environment, text=True)
    by_worker = {}
    for worker, file, number in re.findall(r"(gw\d).* PASSED test_(\w).py::test_step\[(\d)", output):
        by_worker.setdefault(worker, []).append(file + number)
    assert sorted(map(" ".join, by_worker.values())) == ["a0 a1 a2 b0 b1 b2", "c0 c1 c2"]
