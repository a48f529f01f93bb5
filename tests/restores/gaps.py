"""Which moments the spans of `manor backup list --json --all` cover, and why not the others. No I/O."""

from collections import Counter
from math import inf
from typing import NamedTuple

COVERED = "covered"


class Event(NamedTuple):
    """A `crash`, `move` or `restore`, with the times between which it happened."""

    cause: str
    since: int
    until: int


def draw_moments(rng, uptimes, count=1):
    """Return moments that are spread evenly over these ranges."""
    weights = [until - since for since, until in uptimes]
    return [rng.randrange(*uptime) for uptime in rng.choices(uptimes, weights, k=count)]


def cause_of_gap(moment, spans, events, volumes):
    """Return COVERED, or the cause of the gap in the first of these volumes that has one at this moment.

    The cause is the first event that overlaps the gap. A gap begins before a crash that loses WAL not yet uploaded.
    """
    for volume in volumes:
        own = [(span["since"], span["time"]) for span in spans if span["volume"] == volume]
        if not any(since <= moment <= until for since, until in own):
            began = max((until for _, until in own if until < moment), default=-inf)
            ended = min((since for since, _ in own if since > moment), default=inf)
            return next((event.cause for event in events if event.until >= began and event.since <= ended), "other")
    return COVERED


def survey(moments, spans, events, volumes):
    """Count the moments by cause, except those after a volume's last upload: a restore would first upload them."""
    end = min(max((span["time"] for span in spans if span["volume"] == volume), default=0) for volume in volumes)
    return Counter(cause_of_gap(moment, spans, events, volumes) for moment in moments if moment <= end)
