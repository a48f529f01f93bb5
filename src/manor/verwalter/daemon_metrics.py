"""The daemon's own Prometheus metrics, written below `PROMETHEUS_MULTIPROC_DIR` for cantal to read."""

from __future__ import annotations

from typing import Final

from manor.host.kernel.prometheus import Counter, Gauge, Histogram
from manor.verwalter.election.node import Node
from manor.verwalter.errors import DOMAINS, Errors

LAST: Final = "livemostrecent"  # of the daemon that lives, not of those before it


class DaemonMetrics:
    def __init__(self) -> None:
        self._is_leader = Gauge("verwalter_is_leader", "1 on the node that leads.", multiprocess_mode=LAST)
        self._elections = Counter("verwalter_elections", "Elections this node stood in.")
        self._rounds = Counter("verwalter_rounds", "Rounds of the scheduler.", ["result"])
        self._round_seconds = Histogram("verwalter_round_seconds", "What a round took.")
        self._deployments = Counter("verwalter_deployments", "Roles rendered here.", ["role", "result"])
        self._errors = Gauge("verwalter_errors", "1 while something is wrong.", ["domain"], multiprocess_mode=LAST)
        self._elections_seen = 0

    def round(self, result: str, seconds: float) -> None:
        self._rounds.labels(result).inc()
        self._round_seconds.observe(seconds)

    def deployment(self, role: str, result: str) -> None:
        self._deployments.labels(role, result).inc()

    def look(self, node: Node, errors: Errors) -> None:
        """Update the gauges."""
        self._is_leader.set(node.is_leader)
        elections = node.election.counts["start_election"]
        self._elections.inc(elections - self._elections_seen)
        self._elections_seen = elections
        present = errors.document()
        for domain in DOMAINS:
            self._errors.labels(domain).set(domain in present)
