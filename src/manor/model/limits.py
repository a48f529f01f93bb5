"""The largest supported cluster, the resources that its leader needs, and how long a booting node waits for it."""

from __future__ import annotations

from typing import Final

NODES_MAX: Final = 1_000
TOO_MANY_NODES: Final = (
    f"a cluster has at most {NODES_MAX:,} nodes, and further ones get no instances; "
    "remove nodes with `manor node remove`, or start a second cluster"
)
# A follower may download a schedule, report and compare releases at once, and keeps those connections open.
INCOMING_CONNECTIONS_MAX: Final = 3 * NODES_MAX + 500
# This limit also covers the leader's own connections to every follower.
OPEN_FILES: Final = 8_192
# After this long without a schedule, a booting node starts whatever needs no consent from a leader.
SCHEDULE_AWAITED_S: Final = 90.0
# A node that is unreachable or behind for longer than this has failed.
RESTART_WITHIN_S: Final = 60.0


def scaled_timeout(seconds: float, nodes: int) -> float:
    """Lengthen a timeout in proportion above 200 nodes, because all of them queue at the leader at once.

    If followers gave up before their turn, the leader would only ever serve requests that nobody waits for.
    """
    return seconds * max(1.0, nodes / 200)
