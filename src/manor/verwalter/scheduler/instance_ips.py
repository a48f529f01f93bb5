"""Give each instance of a service with sticky sessions a position, which its clients keep in a cookie. No I/O.

Each position has a virtual IP. The ingress knows only those, so it reloads when their number changes, and not when
instances come and go.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

POSITIONS_MIN: Final = 4
POSITIONS_MAX: Final = 128  # the configuration of nginx grows with its square


def assign_positions(addresses: Sequence[str], previous: Sequence[str | None]) -> list[str | None]:
    """Return the instance's address at each position, or None where it is free. An instance never changes position."""
    positions = [address if address in addresses else None for address in previous]
    waiting = [address for address in dict.fromkeys(addresses) if address not in positions]
    while len(positions) < POSITIONS_MIN or (positions.count(None) < len(waiting) and len(positions) < POSITIONS_MAX):
        positions += [None] * max(len(positions), POSITIONS_MIN)
    free = [index for index, address in enumerate(positions) if address is None]
    for index, address in zip(free, waiting, strict=False):
        positions[index] = address
    while len(positions) > 2 * POSITIONS_MIN and not any(positions[len(positions) // 8 :]):
        del positions[len(positions) // 2 :]
    return positions
