"""Run the TypeScript browser tests."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

ROOT = Path(__file__).parents[2]
# Chromium aborts its requests whenever the host's interfaces change, as when another test boots a node.
_OWN_NETWORK = ("unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh")


def run(*command: str, isolated: bool = False, **environment: str) -> None:
    variables = os.environ | environment
    prefix = _OWN_NETWORK if isolated and os.geteuid() == 0 else ()
    outcome = subprocess.run(
        [*prefix, "scripts/node", *command], cwd=ROOT, env=variables, capture_output=True, text=True
    )
    assert outcome.returncode == 0, outcome.stdout + outcome.stderr
