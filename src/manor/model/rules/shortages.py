"""Updates of a daemon that lacks room for some of its instances, as while a node is dead.

Such an update replaces the instances that there are, and does not wait for the others.
"""

from __future__ import annotations

from manor.model.role_state import Update
from manor.model.rules.role import RoleRound
from manor.model.schedule import found_at


def find_shortages(role: RoleRound, slot: str) -> dict[str, dict[str, int]]:
    """Return the slot's instances, by node, of each daemon that has some, but had no room for others last round."""
    unplaced = found_at(role.previous_schedule, "roles", role.name, "unplaced") or ()
    return {daemon: dict(placed) for daemon in unplaced if (placed := role.placed(daemon, slot))}


def follow_shortages(role: RoleRound, update: Update) -> None:
    """Count again until a daemon's first instance is replaced, because room may return or go during a migration."""
    for daemon in update.shortages.keys() - update.goals.keys():
        update.shortages[daemon] = dict(role.placed(daemon, update.source)) or update.shortages[daemon]


def accept_shortages(role: RoleRound, update: Update) -> None:
    """Let a stalled revert settle for the old instances that serve, or else for the room that the new ones have."""
    old = find_shortages(role, update.source)
    usable = {
        daemon: placed
        for daemon, placed in (find_shortages(role, update.target) | old).items()
        if daemon not in old or role.ready(daemon, update.source, placed) == sum(placed.values())
    }
    if (shortages := update.shortages | usable) != update.shortages:
        update.shortages, update.goal_ts = shortages, role.now


def replaceable(update: Update, daemon: str, wanted: int, host: str | None = None) -> int:
    """Return how many of the wanted instances, on one node or on all, the update waits for."""
    if (placed := update.shortages.get(daemon)) is None:
        return wanted
    return min(wanted, sum(placed.values()) if host is None else placed.get(host, 0))
