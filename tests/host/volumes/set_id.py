"""Plant a set-id file of root's in a volume, and find the copies of it that another user of the node can reach."""

import os
import subprocess

NAME = "set-id"
USER = 9


def plant(directory):
    (directory / NAME).write_text("stands for a program")
    (directory / NAME).chmod(0o6755)


def copies(top):
    return sorted(str(path.relative_to(top)) for path in top.rglob(NAME) if path.stat().st_mode & 0o6000)


def reachable_copies(top):
    """The user starts in `top`, so that the private directories of a test run protect nothing."""
    os.chmod(top, 0o755)
    found = copies(top)
    assert found
    user = {"user": USER, "group": USER, "extra_groups": []}
    return [path for path in found if subprocess.run(["test", "-x", path], cwd=top, **user).returncode == 0]
