"""Which of several clocks are wrong, and how to say so. Pure."""

from __future__ import annotations

from collections.abc import Collection


def usual_offset_ms(offsets_ms: Collection[int]) -> int:
    """Return the median of the clocks' offsets from the leader's. Of two, the one closer to it counts."""
    ordered = sorted(offsets_ms)
    return min(ordered[(len(ordered) - 1) // 2], ordered[len(ordered) // 2], key=abs)


def describe_span(span_ms: float) -> str:
    """Format the size of a clock's error: `12 seconds`, `2 hours`, `30 days`."""
    # Daemons import this module, but seldom find a wrong clock.
    from humanize import naturaldelta

    return naturaldelta(round(abs(span_ms) / 1000), months=False)
