"""Order updates so that a volume's writers do not overlap, nor a worker with itself under another name.

lithos never starts a second database server on a directory. These rules keep an update from waiting for that lock for
ever, and cover a volume that passes from one daemon to another, whatever is in it.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Final

from manor.model.reports import Instance
from manor.model.rules.nodes import READY
from manor.model.rules.role import RoleRound
from manor.model.rules.shipped_volumes import binding_volumes
from manor.model.rules.starts import instance_reports
from manor.model.rules.workers import is_worker, may_be_same_worker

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
    update = role.state.update
    if update is None:
        return _has_removed_neighbor(role, daemon)
    directions = ((update.source, update.target), (update.target, update.source))
    return any(_volume_counterparts(role, daemon, *slots) for slots in directions)


def hands_over(role: RoleRound, daemon: str) -> bool:
    """Return whether a volume or a worker's work passes between this daemon and another in the update."""
    return bool(_predecessors(role, daemon) or successors(role, daemon))


def awaits_predecessor(role: RoleRound, daemon: str) -> bool:
    """Return whether a daemon of another name, whose volume or work this one takes over, has yet to exit."""
    update = role.state.update
    if update is None:
        return _has_removed_neighbor(role, daemon) or (is_worker(role, daemon) and _has_removed_worker(role))
    outgoing = update.shrinking
    return any(role.placed(other, outgoing) or role.lingering(other, outgoing) for other in _predecessors(role, daemon))


def find_exiting_worker(role: RoleRound, daemon: str) -> str | None:
    """Return a removed worker whose exit the daemon awaits. lithos limits that time, except for a database."""
    update = role.state.update
    if update is None:
        return None
    removed = _work_counterparts(role, daemon, update.growing, update.shrinking)
    exiting = (other for other in removed if role.stopping_instances(other, update.shrinking))
    return next((other for other in exiting if other not in role.state.databases), None)


def _predecessors(role: RoleRound, daemon: str) -> list[str]:
    """Return the daemons that lose a volume or work in this update which the daemon gains, as in a rename."""
    update = role.state.update
    return [] if update is None else _counterparts(role, daemon, update.growing, update.shrinking)


def successors(role: RoleRound, daemon: str) -> list[str]:
    """Return the daemons that gain a volume or work in this update which the daemon loses."""
    update = role.state.update
    return [] if update is None else _counterparts(role, daemon, update.shrinking, update.growing)


def _has_removed_neighbor(role: RoleRound, daemon: str) -> bool:
    """Return whether a daemon that the role no longer has is still stopping on the node of this one's volumes."""
    if not role.from_release:  # other roles may share its sandbox
        return False
    pins = (role.pins.get(f"{role.sandbox}/{volume}") for volume in _volumes(role, daemon, role.state.slot))
    return any(_removed_instances(role, (pin.host for pin in pins if pin is not None)))


def _has_removed_worker(role: RoleRound) -> bool:
    """Return whether a daemon that the role no longer has, and that has no open port, is still stopping."""
    hosts = (host for host in role.nodes if not role.is_in_maintenance(host))
    return any(not instance.listening for instance in _removed_instances(role, hosts))


def _removed_instances(role: RoleRound, hosts: Iterable[str]) -> Iterator[Instance]:
    """Yield what the live ones of these nodes report of daemons that the role no longer has."""
    for node in map(role.nodes.get, hosts):
        if node is None or node.state == "dead":
            continue
        for name, instance in (node.instances or {}).items():
            found = _DAEMON_INSTANCE.fullmatch(name)
            if found and found["sandbox"] == role.sandbox and found["daemon"] not in role.declaration.daemons:
                yield instance


def _counterparts(role: RoleRound, daemon: str, slot: str, other_slot: str) -> list[str]:
    return [*_volume_counterparts(role, daemon, slot, other_slot), *_work_counterparts(role, daemon, slot, other_slot)]


def _work_counterparts(role: RoleRound, daemon: str, slot: str, other_slot: str) -> list[str]:
    """Return the workers that are only in `other_slot`, if the daemon is a worker that is only in `slot`."""
    here, there = role.state.slots[slot].daemons, role.state.slots[other_slot].daemons
    if daemon not in here or daemon in there:
        return []
    others = (other for other in role.declaration.daemons if other in there and other not in here)
    return [other for other in others if may_be_same_worker(role, daemon, other)]


def _volume_counterparts(role: RoleRound, daemon: str, slot: str, other_slot: str) -> list[str]:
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
