"""Rendering cost of the web UI with 100 nodes and 1,000 processes under constant updates.

A frame is late after 50 ms. Frames are measured in CPU time of the main thread, so machine load matters little.
The first paint is measured in wall-clock time.
"""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterable
from pathlib import Path

from benchmarks.measure import Row, Size

BUDGET_MS = 50.0
FIRST_PAINT_MS = 300.0


def run(size: Size) -> Iterable[Row]:
    seconds = 10 if size is Size.FULL else 2
    root = Path(__file__).parents[1]
    command = ["node", "web/tests/frames.ts", str(seconds)]
    found = json.loads(subprocess.run(command, cwd=root, check=True, capture_output=True, text=True).stdout)
    for path, measured in found.items():
        page = path.partition("?")[0]
        yield Row(f"{page}: the longest task", measured["longest"], "ms", "a late frame", BUDGET_MS)
        yield Row(f"{page}: work", measured["work"], "ms a second")
    painted = min(measured["painted"] for measured in found.values())
    yield Row("first paint", painted, "ms", "the budget", FIRST_PAINT_MS)
