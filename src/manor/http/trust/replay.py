"""Replay protection for UDP packets (gossip, leader election): a sliding window of sequence numbers."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(slots=True)
class SequenceWindow:
    """Accepts each of a sender's last `size` sequence numbers once, in any order. Older numbers are rejected."""

    size: int
    highest: int  # counts as seen
    _seen: int = 1  # bit n is set when `highest - n` was accepted

    def accept(self, number: int) -> bool:
        """Return whether `number` is new, and remember it."""
        age = self.highest - number
        if age < 0:
            self._seen = (self._seen << min(-age, self.size) | 1) & ((1 << self.size) - 1)
            self.highest = number
        elif age >= self.size or self._seen >> age & 1:
            return False
        else:
            self._seen |= 1 << age
        return True
