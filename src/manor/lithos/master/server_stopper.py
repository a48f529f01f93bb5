"""Signal the servers of a stopping container, and tell the supervisor when they have exited."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from manor.host.lithos_files.state import Record
from manor.lithos import events as e
from manor.lithos.instance.database_stop import SCRIPT_ENDS_WITHIN_S, MemoryServers

_POLL_S: Final = 0.05


class ServerStopper:
    def __init__(self, servers: MemoryServers, feed: Callable[[e.Event], None]) -> None:
        self._servers = servers
        self._feed = feed
        self._latest: dict[str, object] = {}  # by container: a stop that was undone may be repeated

    async def stop(self, record: Record) -> None:
        """Send SIGTERM, unless the container is back in service. Redis takes no harm from a second one."""
        servers = self._servers.find(record)
        self._latest[record.id] = servers
        for server in servers if record.state == "stopping" else ():
            server.terminate()
        while self._latest.get(record.id) is servers:
            if not any(server.is_alive for server in servers):
                break
            await asyncio.sleep(_POLL_S)
        await asyncio.sleep(SCRIPT_ENDS_WITHIN_S)
        if self._latest.get(record.id) is servers:
            del self._latest[record.id]
            self._feed(e.ServersExited(record.id))
