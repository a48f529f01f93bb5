"""Publish how old the last protected write of each of this node's volumes is.

verwalter computes that from the backup daemon's status, so it goes on rising if that daemon hangs.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable
from typing import Final

from manor.host.kernel.prometheus import Gauge
from manor.model.backup_status import NodeBackups
from manor.model.schedule import Envelope
from manor.model.schedule_parts import Schedule
from manor.verwalter.backup_files import read_backup_status
from manor.verwalter.decoded_schedule import decode_schedule

_METRIC: Final = "verwalter_backup_age_seconds"
_READ_EVERY_S: Final = 5.0


def backup_ages(backups: NodeBackups, schedule: Schedule, now: int) -> dict[str, float]:
    """Return the seconds for each volume that this node backs up. Without a backup, they count from its arrival."""
    ages = {}
    for key in backups.due.keys() & backups.volumes.keys():
        status = backups.volumes[key]
        # Only the pin knows a backup from before a move.
        pin = schedule.cluster.volumes.get(key)
        pinned = pin.off_site.ts if pin and pin.off_site else 0
        continuous = 0 if status.continuity is None else status.continuity.covered_until
        protected_until = max(status.last_good or 0, continuous, pinned)
        ages[key] = max(0, now - (protected_until or status.since)) / 1000
    return ages


async def publish_backup_ages(last_schedule: Callable[[], Envelope | None]) -> None:
    gauge = Gauge(
        _METRIC, "The age of the last write in the repository.", ["volume"], multiprocess_mode="livemostrecent"
    )
    published: set[str] = set()
    while True:
        with contextlib.suppress(OSError):
            backups = await asyncio.to_thread(read_backup_status)
            ages = backup_ages(backups, decode_schedule(last_schedule()), int(time.time() * 1000))
            for key in published | ages.keys():
                gauge.labels(key).set(ages.get(key, 0))  # a series cannot be removed from the shared files
            published = set(ages)
        await asyncio.sleep(_READ_EVERY_S)
