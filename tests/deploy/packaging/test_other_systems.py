"""Installing on Windows, from a clone made there, and on a Python without lupa."""

import shutil
import subprocess
import sys

import pytest

from manor.deploy.packaging.sources import SHARE


def test_windows_is_told_to_use_wsl():
    script = "import sys; sys.platform = 'win32'; sys.modules['posix'] = None; import manor.cli"
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    (line,) = result.stderr.splitlines()
    assert result.returncode == 1 and "install manor in WSL" in line


@pytest.mark.system
def test_git_for_windows_keeps_line_ends(tmp_path):
    for name in (".gitattributes", "scripts/build-web"):
        shutil.copy(SHARE / name, tmp_path)
    script = "git init -q; git add .; git -c core.autocrlf=true checkout-index -a --prefix=clone/"
    subprocess.run(["sh", "-ec", script], cwd=tmp_path, check=True)
    assert (tmp_path / "clone/build-web").read_bytes() == (SHARE / "scripts/build-web").read_bytes()
