"""The names of the backups that verwalter stores, and their order. Pure.

A name is `TIME.EXTENSION`. After a step of the leader's clock it is `TIME.shiftSECONDS.EXTENSION`, with the state's
`clock_shift_ms`. The time less that shift never steps, so it orders the backups.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from datetime import UTC, datetime
from itertools import pairwise
from typing import Final

_TIME: Final = "%Y%m%dT%H%M%SZ"
_SHIFT: Final = re.compile(r"\.shift(-?[0-9]+)\.")


def backup_name(now: int, clock_shift_ms: int, extension: str) -> str:
    shift = f".shift{clock_shift_ms // 1000}" if clock_shift_ms else ""
    return f"{datetime.fromtimestamp(now // 1000, UTC):{_TIME}}{shift}.{extension}"


def _named_time(name: str) -> int:
    try:
        return 1000 * int(datetime.strptime(name.partition(".")[0], _TIME).replace(tzinfo=UTC).timestamp())
    except ValueError:  # a custom scheduler's
        return 0


def order_of(name: str) -> tuple[int, str]:
    """Return the key that sorts backups in the order in which they were made."""
    shift = _SHIFT.search(name)
    return _named_time(name) - (1000 * int(shift[1]) if shift else 0), name


def corrected_times(names: Collection[str], clock_shift_ms: int, now: int) -> dict[str, int]:
    """Return the times of a volume's backups by the present clock, if a wrong one has named any; otherwise nothing."""
    named = [_named_time(name) for name in sorted(names, key=order_of)]
    if all(earlier <= later for earlier, later in pairwise([*named, now])):
        return {}
    return {name: order_of(name)[0] + clock_shift_ms for name in names}
