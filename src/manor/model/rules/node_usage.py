"""What is allocated on each node, and the hash that breaks ties between nodes."""

from __future__ import annotations

import hashlib
import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Final

from manor.model.rules.nodes import Node

_ROUNDING: Final = 1e-9  # of sums of CPU shares
Needs = Mapping[str, float]  # one instance's share of the nodes' capacity


class NodeUsage:
    """The CPU and memory allocated on each node in this round."""

    def __init__(self, nodes: Mapping[str, Node]) -> None:
        self._nodes = nodes
        self._used: dict[str, dict[str, float]] = defaultdict(lambda: defaultdict(float))
        self._shares: dict[str, float] = {}

    def lacks(self, host: str, need: Needs) -> str | None:
        """Return the resource that does not suffice for one more."""
        for key, amount in need.items():
            if self._used[host][key] + amount - _ROUNDING > self._nodes[host].capacity.get(key, math.inf):
                return key
        return None

    def take(self, host: str, need: Needs, count: int = 1) -> None:
        for key, amount in need.items():
            self._used[host][key] += amount * count
            self._shares.pop(host, None)

    @contextmanager
    def reserving(self, reservations: Iterable[tuple[str, Needs]]) -> Iterator[None]:
        """Hold back room on some nodes for the duration of the block. A reservation that does not fit is ignored."""
        held = []
        for host, need in reservations:
            if self.lacks(host, need) is None:
                self.take(host, need)
                held.append((host, need))
        try:
            yield
        finally:
            for host, need in held:
                self.take(host, need, -1)

    def share(self, host: str) -> float:
        """Return the used share of the scarcest resource; 0.0 if nothing is limited."""
        if host not in self._shares:
            capacity, used = self._nodes[host].capacity, self._used[host]
            self._shares[host] = max((used[key] / total for key, total in capacity.items() if total > 0), default=0.0)
        return self._shares[host]


def tie_value(role: str, daemon: str, host: str) -> int:
    return int.from_bytes(hashlib.sha256(f"{role}/{daemon}/{host}".encode()).digest()[:8], "big")
