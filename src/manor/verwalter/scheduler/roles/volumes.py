"""Keep a role's daemons and commands with their volumes.

`manor.volumes.policy.placement` has the rules for pins. Volumes that only `per-node` daemons mount exist on each node
and are not pinned.
"""

from __future__ import annotations

from msgspec.structs import replace

from manor.model.role_state import Setup
from manor.model.rules.role import RoleRound
from manor.model.rules.shipped_volumes import binding_volumes
from manor.model.rules.volume_groups import per_node_volumes, setups_of, volume_groups
from manor.model.volume_wait import VolumeWait
from manor.verwalter.scheduler.roles.placement import Location
from manor.volumes.pin import VolumePin
from manor.volumes.policy import placement
from manor.volumes.policy.copies import stale_holders


def locate(this: RoleRound, setup: Setup | None, *, is_daemon: bool = False) -> Location | None:
    """Return where a daemon or command must run because of its volumes; None if it may run anywhere."""
    names = [] if setup is None else binding_volumes(this, setup)
    names = names and sorted(set(names) - per_node_volumes(this))
    if not names:
        return None
    for name in names:
        unavailable = _unavailable(this, name, is_daemon=is_daemon)
        if unavailable is not None:
            return unavailable
    hosts = {name: this.pins[f"{this.sandbox}/{name}"].host for name in names}
    where = ", ".join(f"volume `{name}` is on {host}" for name, host in hosts.items())
    if len(set(hosts.values())) > 1:
        wait = VolumeWait(cause="split", volume=f"{this.sandbox}/{names[0]}")
        return Location(None, f"{where}; move them to one node", wait)
    return Location(hosts[names[0]], where)


def _unavailable(role: RoleRound, name: str, *, is_daemon: bool) -> Location | None:
    key = f"{role.sandbox}/{name}"
    pin = role.pins.get(key)
    if is_daemon and pin is not None and _lock_awaits_job(role, pin):
        pin = replace(pin, lock=None)
    wait = placement.why_unavailable(key, pin, role.nodes, role.unpinned.get(name))
    if wait is None:
        return None
    host = None if pin is None else pin.host
    stale = stale_holders(key, pin, role.nodes)
    return Location(
        None, f"volume `{name}` {wait.text}", VolumeWait(cause=wait.cause, volume=key, node=host, stale=stale)
    )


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
    if pin.lock is None or pin.lock.stopped:
        return False
    locked = {key for key, other in role.pins.items() if other.lock is not None and other.lock.id == pin.lock.id}
    running = jobs_holding_volumes(role)
    in_use = (volume for name, setup in setups_of(role) if name in running for volume in binding_volumes(role, setup))
    return any(f"{role.sandbox}/{volume}" in locked for volume in in_use)
