"""A service that stops before its successor starts waits until its nodes have prepared the successor's image.

The images are announced in the service map, and lithos reports those that it has prepared.
"""

from __future__ import annotations

from typing import Final

from manor.model.rules.pacing import stops_first
from manor.model.rules.role import RoleRound

PREPARED_WITHIN: Final = 0.5  # of `up-timeout`; then the start does the rest


def upcoming_images(this: RoleRound) -> dict[str, str]:
    """Return the images to prepare during the update, by daemon."""
    update = this.state.update
    if update is None or update.backward or this.sandbox is None:
        return {}
    setups, declared = this.state.slots[update.target].daemons, this.declaration.daemons
    return {
        daemon: setups[daemon].image
        for daemon in this.changed_daemons(update.target)
        if daemon in declared and declared[daemon].networks and stops_first(this, daemon)
    }


def awaits_preparation(this: RoleRound, daemon: str) -> bool:
    """Return whether the daemon's old instances have to keep running for now. Sets `waits_for`."""
    update = this.state.update
    if update is None or daemon in update.goals or (image := upcoming_images(this).get(daemon)) is None:
        return False
    busy = [
        node.host
        for node in map(this.nodes.get, this.placed(daemon, update.source))
        if node and node.state != "dead" and node.prepared_images is not None
        and f"{this.sandbox}/{image}" not in node.prepared_images
    ]  # fmt: skip
    ends_at = update.goal_ts + int(this.declaration.update.up_timeout * PREPARED_WITHIN * 1000)
    if not busy or this.now >= ends_at:
        return False
    this.wake(ends_at)
    this.waits_for = this.waits_for or f"{min(busy)} to prepare the image of {daemon}"
    return True
