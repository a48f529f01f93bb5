"""The cluster's time, as the `Date` of an agent's last response shows it.

Commands use it for whatever they compare with the cluster's times, so a wrong clock on this computer harms nothing.
"""

from __future__ import annotations

import contextlib
import time
from typing import Final

_TOLERANCE_S: Final = 5.0  # the header has whole seconds, and the response takes a while

_offset_s: float | None = None


def note_date(header: str) -> None:
    from email.utils import parsedate_to_datetime  # commands that need no cluster start without it

    global _offset_s
    with contextlib.suppress(ValueError):
        offset_s = parsedate_to_datetime(header).timestamp() + 0.5 - time.time()
        _offset_s = offset_s if abs(offset_s) > _TOLERANCE_S else 0.0


def forget() -> None:
    global _offset_s
    _offset_s = None


def offset_s() -> float | None:
    """Return how far the agent's clock is ahead of this computer's; None if none has responded."""
    return _offset_s


def cluster_time() -> float:
    """Return Unix time by the agent's clock, or by this computer's until one has responded."""
    return time.time() + (_offset_s or 0.0)
