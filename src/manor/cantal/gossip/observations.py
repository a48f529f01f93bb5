"""What this node observed directly about a peer: addresses, round-trip times and link state."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from manor.cantal.gossip.messages import Direction, Report
from manor.cantal.gossip.settings import REPLAY_WINDOW
from manor.http.trust.replay import SequenceWindow


class ReceivedReport(NamedTuple):
    """The newest report of a member, directly or through others."""

    report: Report
    at: float
    via: bytes  # the member's own id if received directly
    roundtrip_ms: int | None = None  # between `via` and the member


@dataclass(slots=True)
class Observation:
    """Times are seconds on the owner's clock; 0.0 is never."""

    primary: str | None = None  # where it answered last
    probe_at: float = 0.0
    probe_address: str | None = None
    probes_sent: int = 0
    pings_received: int = 0
    pongs_received: int = 0
    direct_at: float = 0.0  # last direct report
    roundtrip_at: float = 0.0
    roundtrip_address: str | None = None
    roundtrip_ms: float = 0.0
    smoothed_s: float | None = None
    link: Direction | None = None  # set while it is reached through others only
    link_since: float = 0.0
    link_failed_at: float = 0.0
    incarnation: int = 0  # as it last reported
    start: int = 0  # of the process whose packets we accept
    answered_start: int = 0  # of the process that answered a ping of ours
    _window: SequenceWindow | None = None  # packet counters of that process

    def accepts(self, start: int, counter: int) -> bool:
        """Is the packet new? Packets of an older process, and those that came before, are not."""
        if start < self.start:
            return False
        if start == self.start and self._window is not None:
            return self._window.accept(counter)
        self.begin_anew(start, counter)
        return True

    def begin_anew(self, start: int, counter: int) -> None:
        """Accept a restarted peer whose clock was set back."""
        self.start, self._window = start, SequenceWindow(REPLAY_WINDOW, counter)

    def answered(self, *, address: str, sent_at: float, now: float) -> None:
        """A ping of ours to this address was answered."""
        took_s = now - sent_at
        self.pongs_received += 1
        self.primary = self.roundtrip_address = address
        self.roundtrip_at, self.roundtrip_ms = now, took_s * 1000
        self.smoothed_s = took_s if self.smoothed_s is None else self.smoothed_s * 0.875 + took_s * 0.125
        self.answered_start = self.start
        self.link = None

    def reached_indirectly(self, direction: Direction, now: float) -> None:
        if self.link is None:
            self.link_since = now
        self.link, self.link_failed_at = direction, now
