"""RUNTIME_DIR/switch: a socket on which the running master does the work of `lithos_switch`, for root.

A connection carries one request as JSON, and the warnings in return. After a refusal the master only closes it.
"""

from __future__ import annotations

import socket
from pathlib import Path
from typing import Final

import msgspec

DEFAULT_RUNTIME_DIR: Final = "/run/lithos"
SOCKET_NAME: Final = "switch"


class SwitchRequest(msgspec.Struct, frozen=True):
    sandbox: str
    file: str  # absolute. The master reads it, so a request that it gets too late finds none
    keep_going: bool = False


def request_switch(request: SwitchRequest, within_s: float, runtime_dir: str = DEFAULT_RUNTIME_DIR) -> list[str] | None:
    """Have the master install a processes file, and return the warnings. None unless it says that it has done so."""
    try:
        with socket.socket(socket.AF_UNIX) as master, master.makefile("rb") as response:
            master.settimeout(within_s)
            master.connect(str(Path(runtime_dir, SOCKET_NAME)))
            master.sendall(msgspec.json.encode(request))
            master.shutdown(socket.SHUT_WR)
            return msgspec.json.decode(response.read(), type=list[str])
    except (OSError, msgspec.MsgspecError):
        return None
