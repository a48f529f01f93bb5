"""Let clients wait for the next schedule instead of polling for it."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from typing import Final

from manor.host.kernel.timed_wait import wait_at_most
from manor.http.errors import HttpProblem
from manor.http.message import Request
from manor.model.responses import CurrentSchedule

TIMEOUT_MS_MAX: Final = 10_000


class ScheduleChanges:
    def __init__(self) -> None:
        self._hash = ""
        self._replaced = asyncio.Event()
        self.observers: list[Callable[[], None]] = []

    def adopted(self, hash: str) -> None:
        if hash != self._hash:
            self._replaced.set()
            self._hash, self._replaced = hash, asyncio.Event()
            for observe in self.observers:
                observe()

    async def wait(self, request: Request) -> CurrentSchedule:
        """Respond once this node's schedule is not the one with `hash`, or after `timeout`."""
        timeout_ms = request.query.get("timeout", str(TIMEOUT_MS_MAX))
        if not re.fullmatch("[0-9]{1,5}", timeout_ms) or int(timeout_ms) > TIMEOUT_MS_MAX:
            raise HttpProblem(400, f"`timeout` must be 0 to {TIMEOUT_MS_MAX} milliseconds")
        if request.query.get("hash", "") == self._hash:
            await wait_at_most(self._replaced, int(timeout_ms) / 1000)
        return CurrentSchedule(hash=self._hash)
