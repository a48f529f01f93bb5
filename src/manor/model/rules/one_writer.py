"""Order updates so that a volume's writers do not overlap.

lithos never starts a second database server on a directory. These rules keep an update from waiting for that lock for
ever, and cover a volume that passes from one daemon to another, whatever is in it.
"""

from __future__ import annotations

import re
from typing import Final

from manor.model.rules.nodes import READY
from manor.model.rules.role import RoleRound
from manor.model.rules.shipped_volumes import binding_volumes
from manor.model.rules.starts import instance_reports

_DAEMON_INSTANCE: Final = re.compile(r"(?P<sandbox>[^/]+)/(?P<daemon>.+)-[ab](-[0-9]+)?\.[0-9]+")


def scaling_refusal(daemon: str, volume: str) -> str:
    """Return why a database cannot have a second instance."""
    return (
        f"`{daemon}` runs a database server on the volume `{volume}`, which a second instance would corrupt;"
        " keep one instance, and for a replica add a service with a volume of its own"
    )


def note_databases(role: RoleRound) -> None:
    """Record which daemons the nodes report as database servers. That is remembered while one is stopped."""
    state = role.state
    databases = {daemon: volume for daemon, volume in state.databases.items() if daemon in role.declaration.daemons}
    for daemon in role.declaration.daemons:
        slots = [name for name, slot in state.slots.items() if daemon in slot.daemons]
        instances = [instance for slot in slots for _, instance in instance_reports(role, daemon, slot)]
        volume = next((instance.database for instance in instances if instance.database), None)
        if volume is not None:
            databases[daemon] = volume
        elif state.update is None and any(instance.state == READY for instance in instances):
            databases.pop(daemon, None)
    state.databases = databases


def pinned_database(role: RoleRound, daemon: str) -> str | None:
    """Return the volume of a database that all instances of the daemon would share. A host path is each node's own."""
    volume = role.state.databases.get(daemon)
    return None if volume is None or volume.startswith("/") else volume


def must_stop_first(role: RoleRound, daemon: str) -> bool:
    """Return whether the daemon may not overlap with what it replaces, whatever its `update-order` says."""
    if daemon in role.state.databases:
        return True
    if role.state.update is None:
        return _has_removed_neighbor(role, daemon)
    return hands_over(role, daemon)


def hands_over(role: RoleRound, daemon: str) -> bool:
    """Return whether a volume passes between this daemon and another in the update."""
    return bool(_predecessors(role, daemon) or successors(role, daemon))


def awaits_predecessor(role: RoleRound, daemon: str) -> bool:
    """Return whether a daemon of another name, whose volume this one takes over, has yet to exit."""
    update = role.state.update
    if update is None:
        return _has_removed_neighbor(role, daemon)
    outgoing = update.shrinking
    return any(role.placed(other, outgoing) or role.lingering(other, outgoing) for other in _predecessors(role, daemon))


def _predecessors(role: RoleRound, daemon: str) -> list[str]:
    """Return the daemons that lose a volume in this update which the daemon gains, as in a rename."""
    update = role.state.update
    return [] if update is None else _counterparts(role, daemon, update.growing, update.shrinking)


def successors(role: RoleRound, daemon: str) -> list[str]:
    """Return the daemons that gain a volume in this update which the daemon loses."""
    update = role.state.update
    return [] if update is None else _counterparts(role, daemon, update.shrinking, update.growing)


def _has_removed_neighbor(role: RoleRound, daemon: str) -> bool:
    """Return whether a daemon that the role no longer has is still stopping on the node of this one's volumes."""
    if not role.from_release:  # other roles may share its sandbox
        return False
    for volume in _volumes(role, daemon, role.state.slot):
        pin = role.pins.get(f"{role.sandbox}/{volume}")
        node = None if pin is None else role.nodes.get(pin.host)
        if node is None or node.state == "dead":
            continue
        for found in filter(None, map(_DAEMON_INSTANCE.fullmatch, node.instances or ())):
            if found["sandbox"] == role.sandbox and found["daemon"] not in role.declaration.daemons:
                return True
    return False


def _counterparts(role: RoleRound, daemon: str, slot: str, other_slot: str) -> list[str]:
    """Return the daemons that have a volume only in `other_slot` which the daemon has only in `slot`."""
    passed = _volumes(role, daemon, slot) - _volumes(role, daemon, other_slot)
    if not passed:
        return []
    return [
        other
        for other in role.declaration.daemons
        if passed & (_volumes(role, other, other_slot) - _volumes(role, other, slot))
    ]


def _volumes(role: RoleRound, daemon: str, slot: str) -> set[str]:
    setup = role.state.slots[slot].daemons.get(daemon)
    return set() if setup is None else set(binding_volumes(role, setup))
