"""Checkouts of released commits, each with its commands in .venv and its package in dist."""

import hashlib
import os
import subprocess
import sys
from pathlib import Path

import pytest

from manor.deploy.packaging.sources import SHARE
from manor.host.kernel.files import locked_directory, remove_tree

FIRST = "28d913c"
SECOND = "fd6cf22"
THIRD = "abaa6b83"
FOURTH = "a6bd35c7"
FIFTH = "54c90977"
SIXTH = "a98046b6"
SEVENTH = "8edf0a91"
LAST = "912035ad"

_CACHE = Path("/var/cache/manor-tests/releases")
_CHECK_OUT = """
git -C "$CHECKOUT" archive $COMMIT | tar -x
"$UV" venv -q --python "$PYTHON"
"$UV" pip install -q --python .venv --constraint requirements.lock --editable . packaging
"""
# Without man pages and the web UI, which take most of the build time.
_BUILD_FIRST = """
echo 'def write(*_): pass' > packaging/manuals.py
.venv/bin/python packaging/build_deb.py
"""
_BUILD = """
mkdir src/manor/pages && touch src/manor/pages/index.html
.venv/bin/manor package
"""


def require(commit):
    """In CI a missing release is a failure. Elsewhere the source may be an archive without history."""
    if subprocess.run(["git", "-C", SHARE, "cat-file", "-e", commit]).returncode != 0:
        stop = pytest.fail if os.environ.get("CI") else pytest.skip
        stop(f"this clone lacks release {commit}; run `git fetch --unshallow`")


def check_out(commit):
    """Return a cached checkout. All test runs on this machine share it, so do not change it."""
    require(commit)
    script = _CHECK_OUT + (_BUILD_FIRST if commit == FIRST else _BUILD)
    # The locked libraries of those releases have no wheels for the newest Python.
    python = Path("/usr/bin/python3").resolve()
    recipe = hashlib.sha256(f"{script} {python}".encode())
    directory = _CACHE / f"{commit}-{recipe.hexdigest()[:12]}"
    _CACHE.mkdir(parents=True, exist_ok=True)
    with locked_directory(_CACHE):
        if not (directory / "complete").exists():  # built in place, because a .venv cannot be moved
            remove_tree(directory)
            directory.mkdir()
            uv = Path(sys.executable).with_name("uv")
            variables = [f"CHECKOUT={SHARE}", f"COMMIT={commit}", f"UV={uv}", f"PYTHON={python}"]
            subprocess.run(["env", *variables, "sh", "-ec", script], cwd=directory, check=True)
            (directory / "complete").touch()
    return directory
