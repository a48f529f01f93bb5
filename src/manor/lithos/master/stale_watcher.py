"""Look periodically for writes to this node's stale copies of volumes."""

from __future__ import annotations

import asyncio
import contextlib
import time
from itertools import groupby
from pathlib import Path
from typing import Final

from manor.config.errors import ConfigError
from manor.host.lithos_files.master_config import MasterConfig, Places
from manor.host.volumes.stale_writes import CLOCK_SKEW_MS, find_last_write, publish_last_writes, publish_written_copies
from manor.lithos.log import log
from manor.lithos.master.threads import in_thread
from manor.lithos.own_volumes import own_volumes_of
from manor.lithos.process_config import sandbox_of

CHECK_EVERY_S: Final = 15.0
CPU_SHARE_MAX: Final = 0.01  # large trees are checked less often


async def watch_stale_copies(config: MasterConfig, places: Places) -> None:
    """Run until cancelled."""

    def check() -> float:
        began = time.thread_time()
        try:
            check_stale_copies(config, places)
        except OSError as error:
            log.error("cannot check the stale copies of volumes: %s", error)
        return time.thread_time() - began

    cpu_s = 0.0
    while True:
        await asyncio.sleep(max(CHECK_EVERY_S, cpu_s / CPU_SHARE_MAX))
        cpu_s = await in_thread(check)


def check_stale_copies(config: MasterConfig, places: Places) -> None:
    """Publish which copies have changed since their volume left this node, and when. Raises OSError."""
    own = own_volumes_of(config)
    last_writes = {}
    for sandbox, keys in groupby(sorted(own.left_at), lambda key: key.partition("/")[0]):
        with contextlib.suppress(ConfigError):  # this node does not have that sandbox
            directory = sandbox_of(places, sandbox).value.volumes_dir
            for key in keys:
                if directory is not None and (ts := find_last_write(Path(directory, key.partition("/")[2]))):
                    last_writes[key] = ts
    written = [key for key, ts in last_writes.items() if ts > own.left_at[key] + CLOCK_SKEW_MS]
    publish_written_copies(places.written_copies, written)
    publish_last_writes(places.last_writes, {key: ts for key, ts in last_writes.items() if key in own.refilled})
