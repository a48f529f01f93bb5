"""The clocks of the other nodes, as their election packets show them. No I/O.

Unlike signed requests, those packets arrive however wrong a clock is.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from manor.http.trust.requests import WINDOW_S
from manor.model.clock_skew import usual_offset_ms
from manor.verwalter.election.messages import NodeId, Packet

_TOLERATED_MS: Final = 1000 * WINDOW_S / 2
_FRESH_S: Final = 5.0  # a clock may have been corrected since an older reading


class PeerClocks:
    def __init__(self) -> None:
        self._readings: dict[NodeId, tuple[int, int]] = {}  # its clock minus our monotonic one, and its `skew_ms`
        self._heard_at: dict[NodeId, float] = {}

    def hear(self, packet: Packet, now: float) -> None:
        if packet.clock_ms:
            self._readings[packet.sender] = packet.clock_ms - int(1000 * now), packet.skew_ms
            self._heard_at[packet.sender] = now

    def offsets_ms(self, peers: Collection[NodeId], now: float, wall_ms: int) -> dict[NodeId, int]:
        """Return how far each of these peers' clocks is ahead of ours, where that is known."""
        own_ms = wall_ms - int(1000 * now)
        return {peer: reading - own_ms for peer, (reading, _) in self._readings.items() if peer in peers}

    def correction_ms(self, peer: NodeId | None, now: float, wall_ms: int) -> int:
        """Return what to add to our clock to get the peer's; 0 unless they are known to be far apart right now."""
        if peer not in self._readings or now - self._heard_at[peer] > _FRESH_S:
            return 0
        offset_ms = self.offsets_ms({peer}, now, wall_ms)[peer]
        return offset_ms if abs(offset_ms) > _TOLERATED_MS else 0

    def skew_ms(self, peers: Collection[NodeId], now: float, wall_ms: int) -> int:
        """Return how far our clock is ahead of the median. Only the leader hears all peers."""
        return -usual_offset_ms([0, *self.offsets_ms(peers, now, wall_ms).values()])

    def announced_skew_ms(self, leader: NodeId) -> int:
        return self._readings.get(leader, (0, 0))[1]
