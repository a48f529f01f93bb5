"""Share one typed schedule among the daemon's readers, so that each part is decoded once.

Only the latest is kept. The daemon holds dozens of envelopes for its peers, and nobody reads those.
"""

from __future__ import annotations

from manor.model.schedule import Envelope
from manor.model.schedule_parts import Schedule

_latest: tuple[Envelope | None, Schedule] = (None, Schedule())


def decode_schedule(envelope: Envelope | None) -> Schedule:
    """Return an envelope's schedule, or an empty one. Any thread may call this."""
    global _latest
    decoded_from, schedule = _latest
    if envelope is not decoded_from:
        schedule = Schedule() if envelope is None else Schedule(envelope.data)
        _latest = envelope, schedule
    return schedule
