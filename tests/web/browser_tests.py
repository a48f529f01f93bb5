"""Run the TypeScript browser tests."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

ROOT = Path(__file__).parents[2]


def run(*command: str, **environment: str) -> None:
    variables = os.environ | environment
    outcome = subprocess.run(["node", *command], cwd=ROOT, env=variables, capture_output=True, text=True)
    assert outcome.returncode == 0, outcome.stdout + outcome.stderr
