"""ports.json: the ports on which this node's ingress listens for outside clients.

The ingress faces the internet and is less privileged than lithos, so lithos checks each port against the sandbox.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated, Final, Literal

import msgspec

INGRESS_PORTS_FILE: Final = "ports.json"
BYTES_MAX: Final = 2**20

_Port = Annotated[int, msgspec.Meta(ge=1, le=65_535)]


class IngressPort(msgspec.Struct, frozen=True, kw_only=True):
    """A port of this node that leads to the service `ROLE/DAEMON`.

    Attributes:
        target: the service's port, if the ingress passes the bytes on unchanged.
        host_mode: this node's instances get the port, although other nodes have some too.
    """

    service: str
    protocol: Literal["tcp", "udp"]
    port: _Port
    target: _Port | None = None
    host_mode: bool = False


def read_ingress_ports(path: Path) -> list[IngressPort]:
    """Read ports.json. A missing or invalid file lists no ports."""
    try:
        with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOFOLLOW | os.O_CLOEXEC), "rb") as file:
            return msgspec.json.decode(file.read(BYTES_MAX) or b"", type=list[IngressPort])
    except (OSError, ValueError, RecursionError, msgspec.MsgspecError):
        return []
