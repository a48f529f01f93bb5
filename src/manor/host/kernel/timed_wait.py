"""Wait for an asyncio event, but not for ever."""

from __future__ import annotations

import asyncio
import contextlib


async def wait_at_most(event: asyncio.Event, within_s: float | None) -> None:
    """Return once the event is set or the time has passed. None waits without a limit."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(within_s):
            await event.wait()
