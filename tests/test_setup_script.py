"""Which steps `scripts/setup` repeats. Its Python is a stand-in that prints its arguments."""

import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
INPUTS = (
    "requirements.lock",
    "pyproject.toml",
    "scripts/write-launchers",
    "packaging/vagga.in",
    "src/manor/host/container/init.c",
    "src/manor/deploy/packaging/deb.py",
)


@pytest.mark.parametrize(
    ("changed", "is_reinstalled"), [("src/manor/deploy/packaging/deb.py", False), ("pyproject.toml", True)]
)
def test_the_launchers_follow_their_template_and_each_installation(tmp_path, changed, is_reinstalled):
    for name in (*INPUTS, ".venv/bin/python", ".venv/bin/pip"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text('#!/bin/sh\necho "$*"\n')
        (tmp_path / name).chmod(0o755)
    (tmp_path / ".python-version").write_text("3.15\n")
    (tmp_path / ".venv/lib/python3.15").mkdir(parents=True)
    script = shutil.copy(ROOT / "scripts/setup", tmp_path / "scripts")

    def set_up():
        return subprocess.check_output([script, "--quick"], text=True)

    set_up()
    assert set_up() == ""
    (tmp_path / changed).write_text("changed")
    output = set_up()
    assert output.splitlines()[-1:] == ["scripts/write-launchers"]
    assert ("--editable" in output) == is_reinstalled
