"""Released names that `last_requests.is_awaited` has replaced. Only `_aliases.py` refers to them."""

from __future__ import annotations

from enum import Enum, auto
from typing import Final

from manor.kernel.tcp_diagnostics import TcpSocket
from manor.lithos.network.last_requests import is_awaited

RESPONSE_GAP_S: Final = 0.02


class Handling(Enum):
    AWAIT = auto()
    RESET = auto()  # no longer returned
    IGNORE = auto()


def handle_persistent(connection: TcpSocket, draining_s: float, closed_s: float) -> Handling:
    return _handling(connection, closed_s, is_persistent=True)


def handle_recent(connection: TcpSocket, closed_s: float, *, is_pooled: bool) -> Handling:
    return _handling(connection, closed_s)


def handle_http(connection: TcpSocket, closed_s: float) -> Handling:
    return _handling(connection, closed_s, is_http=True)


def _handling(
    connection: TcpSocket, closed_s: float, *, is_persistent: bool = False, is_http: bool = False
) -> Handling:
    must_wait = is_awaited(connection, closed_s, is_persistent=is_persistent, is_http=is_http)
    return Handling.AWAIT if must_wait else Handling.IGNORE
