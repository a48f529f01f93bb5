"""Released names of `manor.kernel` that manor no longer uses."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from manor.kernel.rtnetlink import Change, change_route

MS_MOVE: Final = 0x2000


MS_SHARED: Final = 0x10_0000


def make_unreachable(addresses: Iterable[str]) -> None:
    """Add routes that make connections to these IPv4 addresses fail at once."""
    for address in addresses:
        change_route(Change.ADD, address, None)
