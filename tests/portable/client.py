"""A client with only Python and ssh. See `foreign/sitecustomize.py`."""

import os
import shutil
from pathlib import Path

from manor.deploy.packaging import sources

FOREIGN = Path(__file__).with_name("foreign")


def install_as_wheel(site):
    """Lay manor out as its wheel does, for PYTHONPATH. Unlike a checkout, that needs no compiler for `manor setup`."""
    init = {sources.shipped_init(os.uname().machine): sources.PACKAGE / sources.INIT}
    for name, path in (sources.source_files() | init).items():
        (site / "manor" / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(path, site / "manor" / name)
    (site / "manor/share" / sources.COMMIT_TIME).write_text(f"{sources.commit_time()}\n")


def bare_environment(directory, **variables):
    """Return an environment whose PATH has only `ssh`, and whose Python has nothing of Linux."""
    (directory / "bin").mkdir(parents=True, exist_ok=True)
    if (ssh := shutil.which("ssh")) and not (directory / "bin/ssh").exists():
        (directory / "bin/ssh").symlink_to(ssh)
    bare = {"PATH": str(directory / "bin"), "PYTHONPATH": str(FOREIGN), "XDG_CONFIG_HOME": str(directory)}
    return os.environ | bare | variables
