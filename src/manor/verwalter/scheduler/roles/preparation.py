"""A service that stops before its successor starts waits until its nodes have prepared the successor's image.

The images are announced in the service map, and lithos reports those that it has prepared.
"""

from __future__ import annotations

from typing import Final

from manor.model.responses import Phase
from manor.model.rules.pacing import stops_first
from manor.model.rules.role import RoleRound
from manor.model.rules.waits import Wait, WaitKind

PREPARED_WITHIN: Final = 0.5  # of `up-timeout`; then the start does the rest


def upcoming_images(role: RoleRound) -> dict[str, str]:
    """Return the images to prepare during the update, by daemon."""
    update = role.state.update
    if update is None or update.phase is Phase.REVERTING or role.sandbox is None:
        return {}
    setups, declared = role.state.slots[update.target].daemons, role.declaration.daemons
    return {
        daemon: setups[daemon].image
        for daemon in role.changed_daemons(update.target)
        if daemon in declared and declared[daemon].networks and stops_first(role, daemon)
    }


def find_unprepared(role: RoleRound, daemon: str) -> Wait | None:
    """Return the wait during which the daemon's old instances have to keep running."""
    update = role.state.update
    if update is None or daemon in update.goals or (image := upcoming_images(role).get(daemon)) is None:
        return None
    busy = [
        node.host
        for node in map(role.nodes.get, role.placed(daemon, update.source))
        if node and node.state != "dead" and node.prepared_images is not None
        and f"{role.sandbox}/{image}" not in node.prepared_images
    ]  # fmt: skip
    ends_at = update.goal_ts + int(role.declaration.update.up_timeout * PREPARED_WITHIN * 1000)
    if not busy or role.now >= ends_at:
        return None
    return Wait(WaitKind.PREPARATION, daemon, min(busy), until=ends_at)
