"""The clocks of the other nodes, as their election packets show them. No I/O.

Unlike signed requests, those packets arrive however wrong a clock is.
"""

from __future__ import annotations

from collections.abc import Collection

from manor.model.clock_skew import usual_offset_ms
from manor.verwalter.election.messages import NodeId, Packet


class PeerClocks:
    def __init__(self) -> None:
        self._readings: dict[NodeId, tuple[int, int]] = {}  # its clock minus our monotonic one, and its `skew_ms`

    def hear(self, packet: Packet, now: float) -> None:
        if packet.clock_ms:
            self._readings[packet.sender] = packet.clock_ms - int(1000 * now), packet.skew_ms
        else:  # an older release
            self._readings.pop(packet.sender, None)

    def offsets_ms(self, peers: Collection[NodeId], now: float, wall_ms: int) -> dict[NodeId, int]:
        """Return how far each of these peers' clocks is ahead of ours, where that is known."""
        own_ms = wall_ms - int(1000 * now)
        return {peer: reading - own_ms for peer, (reading, _) in self._readings.items() if peer in peers}

    def skew_ms(self, peers: Collection[NodeId], now: float, wall_ms: int) -> int:
        """Return how far our clock is ahead of the median. Only the leader hears all peers."""
        return -usual_offset_ms([0, *self.offsets_ms(peers, now, wall_ms).values()])

    def announced_skew_ms(self, leader: NodeId) -> int:
        return self._readings.get(leader, (0, 0))[1]
