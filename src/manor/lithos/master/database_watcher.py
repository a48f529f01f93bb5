"""Notice that a running container is a database server, so that the scheduler knows before its next update."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from functools import partial
from typing import Final

from manor.host.lithos_files.state import Record
from manor.lithos import events as e
from manor.lithos.instance.host import Host
from manor.lithos.instance.volume_sharers import observe_database
from manor.lithos.master.threads import in_thread

_FIRST_INTERVAL_S: Final = 0.5
_BACKOFF: Final = 1.2
_INTERVAL_MAX_S: Final = 60.0


async def watch_for_database(
    current_record: Callable[[], Record | None], host: Host, feed: Callable[[e.Event], None]
) -> None:
    """Observe a container, less and less often, until it runs a server or has exited."""
    interval_s = _FIRST_INTERVAL_S
    await asyncio.sleep(interval_s)
    while (record := current_record()) is not None and record.database is None:
        with contextlib.suppress(OSError):  # a start beside it looks for itself
            volume = await in_thread(partial(observe_database, record, host))
            if volume is not None:
                feed(e.DatabaseFound(record.id, volume))
        interval_s = min(interval_s * _BACKOFF, _INTERVAL_MAX_S)
        await asyncio.sleep(interval_s)
