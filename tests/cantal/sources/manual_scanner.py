"""A scanner that tests step manually, on the real /proc and /sys or on fixtures."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from manor.cantal.collector import CollectorOptions, Scanner, ScanOptions
from manor.cantal.promql.arrays import Labels, Vector
from manor.cantal.promql.engine import Evaluation, Steps
from manor.cantal.promql.syntax import parse
from manor.cantal.sources.app_metrics import Limits
from manor.cantal.sources.readers import Tick
from manor.cantal.store.series import SeriesTable
from manor.cantal.store.store import Store
from tests.waiting import wait_until

INTERVAL_MS = 2_000


class Scanned:
    """Passes without a thread; each is a tick of two seconds, however long it took."""

    def __init__(
        self, proc: Path = Path("/proc"), sys: Path = Path("/sys"), limits: Limits | None = None, **scan: Any
    ) -> None:
        options = CollectorOptions(
            proc_root=proc, sys_root=sys, scan=ScanOptions(**scan), program_limits=limits or Limits()
        )
        self.store = Store(SeriesTable(200_000), INTERVAL_MS, 3_600_000)
        self.scanner = Scanner(options)
        self.time_ms = int(time.time()) // 2 * 2000
        self.passes = 0

    def scan(self, passes: int = 1) -> Scanned:
        for _ in range(passes):
            self.passes += 1
            self.time_ms += INTERVAL_MS
            tick = Tick(self.store.table, self.passes, self.time_ms)
            self.scanner.scan(tick)
            self.store.append(self.time_ms, *tick.found())
            assert not self.scanner.errors, self.scanner.errors
        return self

    def until(self, condition: Callable[[], Any], within_s: float = 120, what: str = "") -> Any:
        """Scan until it holds; the thread that opens files needs its time."""

        def check_or_scan():
            if not (found := condition()):
                self.scan()
            return found

        return wait_until(check_or_scan, what, within_s)

    def ask(self, promql: str) -> dict[Labels, float]:
        """An instant query at the newest tick."""
        steps = Steps(self.time_ms, self.time_ms)
        value = Evaluation(self.store.view(), steps, subquery_step_ms=INTERVAL_MS).answer(parse(promql)).value
        assert isinstance(value, Vector)
        return dict(zip(value.labels, value.values[:, 0].tolist(), strict=True))

    def now(self, promql: str, *hidden: str) -> dict[str, float]:
        """The same, with labels as text: `{cpu="0"}`; name, job and hidden ones left out."""
        names = {"__name__", "job", *hidden}
        return {
            ",".join(f"{name}={text}" for name, text in labels if name not in names): value
            for labels, value in self.ask(promql).items()
        }


def open_descriptors() -> dict[int, str]:
    """Of this process: what each refers to."""
    found = {}
    for entry in Path("/proc/self/fd").iterdir():
        try:
            found[int(entry.name)] = os.readlink(entry)
        except FileNotFoundError:  # the one that listed the directory
            continue
    return found
