"""Released names of `manor.lithos` that manor no longer uses."""

from __future__ import annotations

import contextlib
import os
from typing import Final

from manor.lithos.errors import LithosError
from manor.lithos.formats.state import Record
from manor.lithos.instance.database_stop import _servers_in

LAST_SIGNALS_TURNS: Final = 0  # deprecated: signals that the loop does not read stay pending


class UsageError(LithosError):
    exit_status = 2


def stop_wrapped_server(record: Record, number: int) -> bool:
    """Deprecated: use `MemoryServers`. Signal the servers beside the main process, and return whether it has any."""
    servers = [server for server in _servers_in(record, None) if server.pid != record.main_pid]
    for server in servers:
        with contextlib.suppress(ProcessLookupError):
            os.kill(server.pid, number)
    return bool(servers)
