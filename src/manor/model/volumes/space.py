"""Whether new content fits on a node, beside what its services are writing."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec

from manor.config.display import format_size
from manor.config.errors import ManorError

_RESERVE_MAX: Final = 1 << 30
_RESERVE_SHARE: Final = 0.05


class Space(msgspec.Struct, frozen=True, kw_only=True):
    """The needed and the available space, in bytes."""

    needed: int = 0
    available: int = 0


def available_bytes(free: int, total: int) -> int:
    return max(0, free - min(_RESERVE_MAX, int(total * _RESERVE_SHARE)))


def is_nearly_full(free: int, total: int) -> bool:
    """Return whether half of the reserve is used."""
    return available_bytes(2 * free, total) == 0


def require_space(node: str, spaces: Sequence[Space]) -> None:
    """Check the volumes of one project, which share a file system. Raises ManorError."""
    needed = sum(space.needed for space in spaces)
    available = min((space.available for space in spaces), default=0)
    if needed > available:
        raise ManorError(
            f"{node} needs {format_size(needed)} for the new copy, and has {format_size(available)} available; "
            "free some space there, or use another node"
        )


def require_space_inside(key: str, space: Space) -> None:
    """Check a replicated volume, which is a file system of its own. Raises ManorError."""
    if space.needed > space.available:
        raise ManorError(
            f"{key} needs {format_size(space.needed)} beside its present content, and has "
            f"{format_size(space.available)} available; deploy it with a larger `size` first"
        )
