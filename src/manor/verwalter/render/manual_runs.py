"""Observe a run of a job whose container `manor run` starts."""

from __future__ import annotations

import asyncio
import contextlib
import time
from pathlib import Path
from typing import Final

from manor.lithos import process_config as lithos

ABSENT_FOR_S: Final = 60.0  # the client has this long to connect and start the container
POLL_S: Final = 0.5


async def wait_for_result(master: Path, job: str) -> int | None:
    """Return the run's exit status; None if its container never came, or is gone without one."""
    seen_at = time.monotonic()
    while True:
        with contextlib.suppress(OSError, lithos.ConfigError):  # the node's report names these
            places = lithos.Places.of(lithos.read_master(master).value, master)
            status = lithos.read_job_result(places.job_results, job)
            if status is not None:
                return status
            if any(command.job == job for command in lithos.running_commands(places.records).values()):
                seen_at = time.monotonic()
        if time.monotonic() - seen_at > ABSENT_FOR_S:
            return None
        await asyncio.sleep(POLL_S)
