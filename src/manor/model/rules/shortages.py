"""Updates of a daemon that lacks room for some of its instances, as while a node is dead.

Such an update replaces the instances that there are, and does not wait for the others. A release that lacks room where
the one before had enough is no such case: it fails.
"""

from __future__ import annotations

from collections.abc import Collection

from manor.model.responses import Phase
from manor.model.role_state import Update
from manor.model.rules.role import RoleRound
from manor.model.schedule import found_at


def note_room(role: RoleRound, update: Update) -> None:
    """Record what runs when an update begins."""
    daemons = role.state.slots[update.source].daemons
    placed = {daemon: role.placed(daemon, update.source) for daemon in daemons}
    unplaced = _unplaced(role)
    update.placed_before = {daemon: counts for daemon, counts in placed.items() if counts or daemon in unplaced}
    update.shortages = _find_shortages(role, update.source)


def follow_shortages(role: RoleRound, update: Update) -> None:
    """Allow for the room that has returned before a daemon's first batch, and for nodes that have died."""
    for daemon in update.shortages.keys() - update.goals.keys() if update.phase is not Phase.REVERTING else ():
        if placed := role.placed(daemon, update.source):
            update.placed_before[daemon] = update.shortages[daemon] = placed
    for daemon in update.placed_before.keys() & _unplaced(role):
        before = update.shortages.get(daemon, update.placed_before[daemon])
        left = {host: n for host, n in before.items() if host in role.nodes and role.nodes[host].state != "dead"}
        if left != before if left else _may_go_without(role, update, daemon):
            update.shortages[daemon] = left


def _may_go_without(role: RoleRound, update: Update, daemon: str) -> bool:
    """Return whether a daemon that has found no room at all is left out. A new release on a volume must be seen."""
    setup = role.state.slots[update.growing].daemons.get(daemon)
    if setup is None or daemon not in update.goals or daemon in role.state.place:
        return False
    return update.phase is Phase.REVERTING or not (setup.volumes or setup.shipped_volumes)


def accept_shortages(role: RoleRound, update: Update) -> None:
    """Let a stalled revert settle for the old instances that serve, or else for the room that the new ones have."""
    old = _find_shortages(role, update.source)
    usable = {
        daemon: placed
        for daemon, placed in (_find_shortages(role, update.target) | old).items()
        if daemon not in old or role.ready(daemon, update.source, placed) == sum(placed.values())
    }
    if (shortages := update.shortages | usable) != update.shortages:
        update.shortages, update.goal_ts = shortages, role.now


def replaceable(update: Update, daemon: str, wanted: int, host: str | None = None) -> int:
    """Return how many of the wanted instances, on one node or on all, the update waits for."""
    if (placed := update.shortages.get(daemon)) is None:
        return wanted
    return min(wanted, sum(placed.values()) if host is None else placed.get(host, 0))


def _find_shortages(role: RoleRound, slot: str) -> dict[str, dict[str, int]]:
    """Return the slot's instances, by node, of each daemon that has some, but has no room for others."""
    return {daemon: placed for daemon in _unplaced(role) if (placed := role.placed(daemon, slot))}


def _unplaced(role: RoleRound) -> Collection[str]:
    """Return the daemons that lacked room in the last round."""
    unplaced = found_at(role.previous_schedule, "roles", role.name, "unplaced")
    return unplaced if isinstance(unplaced, dict) else ()
