"""A client with only Python and ssh. See `foreign/sitecustomize.py`."""

import os
import shutil
from pathlib import Path

FOREIGN = Path(__file__).with_name("foreign")


def bare_environment(directory, **variables):
    """Return an environment whose PATH has only `ssh`, and whose Python has nothing of Linux."""
    (directory / "bin").mkdir(parents=True, exist_ok=True)
    if (ssh := shutil.which("ssh")) and not (directory / "bin/ssh").exists():
        (directory / "bin/ssh").symlink_to(ssh)
    bare = {"PATH": str(directory / "bin"), "PYTHONPATH": str(FOREIGN), "XDG_CONFIG_HOME": str(directory)}
    return os.environ | bare | variables
