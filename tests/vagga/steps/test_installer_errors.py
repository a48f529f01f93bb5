"""Only the installer's own error lines decide whether a compiler is installed."""

import subprocess
import sys

import pytest

from manor.vagga.steps.build_root import LAST_LINES
from manor.vagga.steps.installer_errors import is_build_failure
from tests.vagga.projects import VAGGA


def uv_errors(directory, *requirements):
    words = [VAGGA.with_name("uv"), "pip", "install", "--no-index", "--no-cache", "--target=site", "-p", sys.executable]
    result = subprocess.run([*words, *requirements], cwd=directory, capture_output=True, text=True)
    assert result.returncode != 0
    return "\n".join(result.stderr.splitlines()[-LAST_LINES:])


@pytest.mark.parametrize("lines", [1, 2 * LAST_LINES])
def test_a_package_may_print_anything(tmp_path, lines):
    backend = '[build-system]\nrequires = []\nbuild-backend = "backend"\nbackend-path = ["."]\n'
    (tmp_path / "pyproject.toml").write_text(backend)
    (tmp_path / "backend.py").write_text(f"raise SystemExit('error: Failed to fetch a prebuilt library\\n' * {lines})")
    assert is_build_failure(uv_errors(tmp_path, "."))


@pytest.mark.parametrize("requirement", ["--requirement=build.txt", "gcc-tools", "lib @ git+file://{}/build"])
def test_the_users_names_are_no_build_failure(tmp_path, requirement):
    assert not is_build_failure(uv_errors(tmp_path, requirement.format(tmp_path)))


@pytest.mark.parametrize(("action", "is_build"), [("Building wheel for lib", True), ("git clone --quiet URL", False)])
def test_pip_names_the_program_that_failed(action, is_build):
    output = f"  error: subprocess-exited-with-error\n\n  \N{MULTIPLICATION SIGN} {action} did not run successfully."
    assert is_build_failure(output) == is_build
