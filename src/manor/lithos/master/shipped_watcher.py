"""Look at the volumes with shipped files periodically; `instance/shipped_volumes.py` says why."""

from __future__ import annotations

import asyncio
import contextlib
import time
from pathlib import Path
from typing import Final

from manor.host.kernel import inotify
from manor.lithos.instance.shipped_volumes import check_shipped_volumes
from manor.lithos.master.threads import in_thread

CHECK_EVERY_S: Final = 2.0
CPU_SHARE_MAX: Final = 0.01  # large trees are checked less often


async def watch_shipped_volumes(watched: Path) -> None:
    """Run until cancelled."""

    def check() -> float:
        began = time.thread_time()
        check_shipped_volumes(watched)
        return time.thread_time() - began

    with contextlib.suppress(OSError):  # without inotify, poll from the start
        await _wait_until_created(watched)
    while True:
        cpu_s = await in_thread(check) if watched.exists() else 0.0
        await asyncio.sleep(max(CHECK_EVERY_S, cpu_s / CPU_SHARE_MAX))


async def _wait_until_created(path: Path) -> None:
    """Wait for the path with inotify, so that a node without such volumes polls nothing. Raises OSError."""
    loop, changed = asyncio.get_running_loop(), asyncio.Event()
    with contextlib.closing(inotify.Watches()) as watches:
        watches.add(path.parent, inotify.CREATE)
        loop.add_reader(watches.fd, changed.set)
        try:
            while not path.exists():
                await changed.wait()
                changed.clear()
                watches.read()
        finally:
            loop.remove_reader(watches.fd)
