"""The problem of wrong clocks. Beyond a minute, nodes refuse each other's requests, so it explains many others."""

from __future__ import annotations

from collections.abc import Iterator

from manor.model.clock_skew import describe_span, usual_offset_ms
from manor.model.health.node_checks import CLOCK_CRITICAL_S, CLOCK_SKEW_S
from manor.model.health.snapshot import HealthSnapshot
from manor.model.names import name_nodes
from manor.model.responses import Kind, Problem


def check_clocks(snapshot: HealthSnapshot) -> Iterator[Problem]:
    """Yield a problem if clocks differ from the cluster's median. A follower knows only its own and the leader's."""
    offsets = _offsets_ms(snapshot)
    if not offsets:
        return
    usual_ms = usual_offset_ms(offsets.values()) if snapshot.from_leader else -snapshot.leader_skew_ms
    skews = {
        host: offset - usual_ms for host, offset in offsets.items() if abs(offset - usual_ms) > CLOCK_SKEW_S * 1000
    }
    if not skews:
        return
    worst_ms = max(skews.values(), key=abs)
    hosts = sorted(skews)
    message = f"the clock of {name_nodes(hosts)} is {'up to ' if len(hosts) > 1 else ''}{describe_span(worst_ms)} off"
    clock_count = len(offsets) if snapshot.from_leader else snapshot.status.partition.responsive
    if clock_count == 2 and (others := sorted(offsets.keys() - skews.keys())):  # no third one decides
        message += f", or that of {others[0]} is"
        hosts += others
    is_critical = abs(worst_ms) > CLOCK_CRITICAL_S * 1000
    yield snapshot.problem(
        Kind.CLOCK_SKEW,
        "critical" if is_critical else "warning",
        f"{message}, so nodes refuse each other's requests" if is_critical else message,
        nodes=hosts,
        remedy=f"Synchronise it with NTP: on {' and '.join(hosts[:2])}, run `timedatectl set-ntp true`.",
    )


def _offsets_ms(snapshot: HealthSnapshot) -> dict[str, int]:
    """Return how far each living node's clock is ahead of the leader's. A silent verwalter's shows only in metrics."""
    alive = {host: node for host, node in snapshot.nodes.items() if node.state == "alive"}
    known = snapshot.clock_offsets_ms
    offsets = {host: known[node.id] for host, node in alive.items() if node.id in known}
    if not snapshot.from_leader:
        return offsets
    # Without election packets only large offsets are known, so the other clocks count as right.
    if not snapshot.heard_clocks:
        offsets = dict.fromkeys(alive, 0) | offsets
    unmeasured = {node.name: host for host, node in alive.items() if node.id not in snapshot.heard_clocks}
    for reading in snapshot.usage.readings.get("clock", []):
        offset_ms = int(1000 * reading.value) - snapshot.usage.at
        if reading.node in unmeasured and abs(offset_ms) > CLOCK_CRITICAL_S * 1000:
            offsets[unmeasured[reading.node]] = offset_ms
    return offsets
