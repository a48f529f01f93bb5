"""No command waits by itself: `client/wait.py` gives every wait its progress line, its deadline and its failover."""

import re
from pathlib import Path

import manor

PACKAGES = ("cli", "deploy/client", "deploy/deployment", "deploy/provision", "data/volume_operations", "image_delivery")
OTHER_PROGRAMS = {"demo", "verwalter_ctl"}
SLEEPS = re.compile(r"\bsleep\(|import .*\b(sleep|polls)\b")

# By file name.
MAY_SLEEP = {
    "wait.py": "the loop",
    "connection.py": "the loop's pause, if a node has no long polling",
    "administration.py": "gives the loop its own pauses",
    "spread.py": "gives the loop its own pauses",
    "receiver.py": "runs on a node, and tells live uploads from abandoned ones",
    "logs.py": "follows output until Ctrl-C",
    "status.py": "refreshes the screen until Ctrl-C",
    "local.py": "follows the output of a project on this machine",
    "resource_limits.py": "waits for the kernel of this machine",
    "node_store.py": "runs on a node, and waits for its daemons",
}


def test_only_the_loop_sleeps():
    root = Path(manor.__file__).parent
    files = [file for package in PACKAGES for file in (root / package).rglob("*.py")]
    files = [file for file in files if file.parent.name not in OTHER_PROGRAMS]
    assert sorted(file.name for file in files if SLEEPS.search(file.read_text())) == sorted(MAY_SLEEP)
