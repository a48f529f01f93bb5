"""Checkouts of released commits, each with its commands in .venv and its package in dist."""

import subprocess
import sys
from pathlib import Path

import pytest

from manor.packaging.sources import SHARE

FIRST, SECOND = "28d913c", "fd6cf22"

_CHECK_OUT = """
git -C "$CHECKOUT" archive $COMMIT | tar -x
"$UV" venv -q --python "$PYTHON"
"$UV" pip install -q --python .venv --constraint requirements.lock --editable . packaging
"""
# Without man pages and the web UI, which take most of the build time.
_BUILD = {
    FIRST: """
echo 'def write(*_): pass' > packaging/manuals.py
.venv/bin/python packaging/build_deb.py
""",
    SECOND: """
mkdir src/manor/pages && touch src/manor/pages/index.html
.venv/bin/manor package
""",
}


def require(commit):
    if subprocess.run(["git", "-C", SHARE, "cat-file", "-e", commit]).returncode != 0:
        pytest.skip(f"this clone lacks commit {commit}")


def check_out(commit, directory):
    require(commit)
    directory.mkdir()
    uv = Path(sys.executable).with_name("uv")
    variables = [f"CHECKOUT={SHARE}", f"COMMIT={commit}", f"UV={uv}", f"PYTHON={sys.executable}"]
    subprocess.run(["env", *variables, "sh", "-ec", _CHECK_OUT + _BUILD[commit]], cwd=directory, check=True)
    return directory
