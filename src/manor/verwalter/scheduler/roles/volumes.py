"""Keep a role's daemons and commands with their volumes.

`model/volumes/policy/placement.py` has the rules for pins. Volumes that only `per-node` daemons mount exist on each
node, and decide no placement; see `node_copies.py`.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from functools import partial

from msgspec.structs import replace

from manor.model.role_state import Setup
from manor.model.rules.role import RoleRound
from manor.model.rules.shipped_volumes import binding_volumes
from manor.model.rules.volume_groups import per_node_volumes, setups_of, unshared_volumes, volume_groups
from manor.model.volume_wait import VolumeWait
from manor.model.volumes.node_copies import copy_on
from manor.model.volumes.pin import VolumePin
from manor.model.volumes.policy import placement
from manor.model.volumes.policy.copies import stale_holders
from manor.verwalter.scheduler.roles.placement import Location
from manor.verwalter.scheduler.roles.release_switch import held_services, running_switch


def locate(role: RoleRound, command: str, setup: Setup) -> Location | None:
    """Return where a command must run because of its volumes; None if it may run anywhere."""
    return _find_hold(role, command, lambda _: False) or _locate(role, setup, lambda _: False)


def locate_daemon(role: RoleRound, daemon: str, slot: str) -> Location | None:
    """Like `locate`, but under a lock the daemon serves until those that depend on it have stopped."""
    is_lock_deferred = partial(_is_lock_deferred, role, daemon, slot)
    setup = role.state.slots[slot].daemons.get(daemon)
    return _find_hold(role, daemon, is_lock_deferred) or _locate(role, setup, is_lock_deferred)


def _is_lock_deferred(role: RoleRound, daemon: str, slot: str, pin: VolumePin) -> bool:
    return _lock_awaits_job(role, pin) or (
        bool(role.placed(daemon, slot)) and _lock_awaits_dependent(role, pin, daemon)
    )


def _find_hold(role: RoleRound, service: str, is_lock_deferred: Callable[[VolumePin], bool]) -> Location | None:
    """Return why a service must not run anywhere while the role's release changes together with its data."""
    operation = running_switch(role)
    for key in operation.volumes if operation is not None else ():
        pin = role.pins.get(key)
        if pin and pin.lock and service in held_services(role, pin.lock.id) and not is_lock_deferred(pin):
            return _unavailable(role, key.partition("/")[2], is_lock_deferred)
    return None


def _locate(role: RoleRound, setup: Setup | None, is_lock_deferred: Callable[[VolumePin], bool]) -> Location | None:
    names = [] if setup is None else binding_volumes(role, setup)
    names = names and sorted(set(names) - per_node_volumes(role))
    if not names:
        return None
    for name in names:
        unavailable = _unavailable(role, name, is_lock_deferred)
        if unavailable is not None:
            return unavailable
    hosts = {name: role.pins[f"{role.sandbox}/{name}"].host for name in names}
    where = ", ".join(f"volume `{name}` is on {host}" for name, host in hosts.items())
    if len(set(hosts.values())) > 1:
        wait = VolumeWait(cause="split", volume=f"{role.sandbox}/{names[0]}")
        return Location(None, f"{where}; move them to one node", wait)
    return Location(hosts[names[0]], where)


def _unavailable(role: RoleRound, name: str, is_lock_deferred: Callable[[VolumePin], bool]) -> Location | None:
    key = f"{role.sandbox}/{name}"
    pin = role.pins.get(key)
    if pin is not None and pin.lock is not None and is_lock_deferred(pin):
        pin = replace(pin, lock=None)
    wait = placement.why_unavailable(key, pin, role.nodes, role.unpinned.get(name))
    if wait is None:
        return None
    host = None if pin is None else pin.host
    stale = stale_holders(key, pin, role.nodes)
    return Location(
        None, f"volume `{name}` {wait.text}", VolumeWait(cause=wait.cause, volume=key, node=host, stale=stale)
    )


def find_busy_copies(role: RoleRound, daemon: str) -> dict[str, Location]:
    """Return why a `per-node` daemon must not run on some nodes now: a restore, load or save has its copy there."""
    if (hold := _find_hold(role, daemon, partial(_is_lock_deferred, role, daemon, role.state.slot))) is not None:
        return dict.fromkeys(role.hosts[daemon], hold)
    setups = [setup for name, setup in setups_of(role) if name == daemon]
    names = {name for setup in setups for name in (*setup.volumes, *setup.shipped_volumes)}
    busy = {}
    for name, host in itertools.product(sorted(names & unshared_volumes(role)), role.hosts[daemon]):
        for own in (name, copy_on(name, host)):
            pin = role.pins.get(f"{role.sandbox}/{own}")
            if pin is None or pin.host != host or not (pin.lock or pin.swap or pin.awaits_dump):
                continue
            if (location := _unavailable(role, own, lambda _: False)) is not None:
                busy[host] = location
    return busy


def has_locked_volume(role: RoleRound) -> bool:
    """Return whether a move, a restore or a backup keeps some of the role's services stopped."""
    pins = (role.pins.get(f"{role.sandbox}/{name}") for group in volume_groups(role) for name in group)
    return any(pin is not None and pin.lock is not None for pin in pins)


def jobs_holding_volumes(role: RoleRound) -> set[str]:
    """Return the commands that are running. One on a dead node holds nothing: its copy will be stale, or fenced."""
    runs = (run for run in role.state.runs.values() if run.host in role.nodes)
    return {run.command for run in runs if role.nodes[run.host].state != "dead"}


def _lock_awaits_job(role: RoleRound, pin: VolumePin) -> bool:
    """Return whether a job still uses a volume under the pin's lock. Daemons serve meanwhile, but no job starts."""
    return not _awaited_by_lock(role, pin).isdisjoint(jobs_holding_volumes(role))


def _lock_awaits_dependent(role: RoleRound, pin: VolumePin, daemon: str) -> bool:
    """Return whether the pin's lock has yet to stop a service whose last requests may need the daemon."""
    declaration = role.declaration
    others = (_awaited_by_lock(role, pin) & declaration.daemons.keys()) - {daemon}
    dependents = [other for other in others if daemon in declaration.with_dependencies([other])]
    return any(role.placed(other, slot) or role.lingering(other, slot) for other in dependents for slot in ("a", "b"))


def _awaited_by_lock(role: RoleRound, pin: VolumePin) -> set[str]:
    """Return the daemons and commands that use a volume under the pin's lock, until all have stopped."""
    if pin.lock is None or pin.lock.stopped:
        return set()
    locked = {key for key, other in role.pins.items() if other.lock is not None and other.lock.id == pin.lock.id}
    return held_services(role, pin.lock.id) | {
        name
        for name, setup in setups_of(role)
        if any(f"{role.sandbox}/{volume}" in locked for volume in binding_volumes(role, setup))
    }
