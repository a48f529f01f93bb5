"""Watchdogs: feed systemd's, and exit if the event loop hangs."""

from __future__ import annotations

import asyncio
import os
import sys
import threading
import time
from typing import Final

from manor.host.kernel.sd_notify import notify

STUCK_STATUS: Final = 91
STUCK_AFTER_S: Final = 30.0
LOOK_EVERY_S: Final = 5.0


class LoopWatchdog:
    """Ends the process with status 91 when the event loop has not run for 30 s."""

    def __init__(self) -> None:
        self._seen_at = time.monotonic()
        threading.Thread(target=self._look, name="loop-watch", daemon=True).start()

    async def run(self) -> None:
        """Record that the event loop runs, and feed systemd's watchdog, until cancelled."""
        while True:
            self._seen_at = time.monotonic()
            notify("WATCHDOG=1")
            await asyncio.sleep(LOOK_EVERY_S)

    def _look(self) -> None:
        looked_at = time.monotonic()
        while True:
            time.sleep(LOOK_EVERY_S)
            now = time.monotonic()
            if now - looked_at > 2 * LOOK_EVERY_S:
                self._seen_at = now  # the whole process was stopped: that is not the loop's fault
            looked_at = now
            if now - self._seen_at > STUCK_AFTER_S:
                print("verwalter: the event loop has not run for 30 s; ending with status 91", file=sys.stderr)
                os._exit(STUCK_STATUS)
