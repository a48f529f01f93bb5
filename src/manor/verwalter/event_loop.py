"""An event loop that keeps sending heartbeats while all nodes of a large cluster send requests at once.

asyncio serves every ready socket before it runs a timer again. With thousands of them that takes longer than the
election timeout, and the leader is replaced just when it is busiest.
"""

from __future__ import annotations

import asyncio
import bisect
import selectors
from typing import Final

BATCH: Final = 32


class BatchingSelector(selectors.EpollSelector):
    """Returns a bounded number of events. The others stay ready, and take turns.

    The lowest descriptors are always served: those of the election, cantal and the scheduler are opened first.
    """

    _last_served = -1

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        ready = super().select(timeout)
        if len(ready) <= 2 * BATCH:
            return ready
        ready.sort(key=_descriptor)
        first = bisect.bisect(ready, self._last_served, lo=BATCH, key=_descriptor)
        turn = ready[first : first + BATCH] or ready[BATCH : 2 * BATCH]
        self._last_served = _descriptor(turn[-1])
        return ready[:BATCH] + turn


def _descriptor(event: tuple[selectors.SelectorKey, int]) -> int:
    return event[0].fd


def new_event_loop() -> asyncio.AbstractEventLoop:
    return asyncio.SelectorEventLoop(BatchingSelector())


async def run_due_timers() -> None:
    """Let due timers run between the steps of a long computation.

    `sleep(0)` would resume before a timer's task has run.
    A thread is no alternative: while one computes, each of a heartbeat's packets waits 5 ms for the GIL.
    """
    await asyncio.sleep(1e-6)
