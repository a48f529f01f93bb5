"""Keep a role's daemons and commands with their volumes, and propose a node for new ones.

`manor.volumes.policy.placement` has the rules for pins. Volumes that only `per-node` daemons mount exist on each node
and are not pinned.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import partial
from typing import Final

from msgspec.structs import replace

from manor.model.role_state import Setup
from manor.model.rules.nodes import Node, amounts
from manor.model.rules.role import RoleRound
from manor.model.rules.shipped_volumes import binding_volumes, hosts_of_sharers, pin_written_volumes, placement_for
from manor.model.rules.volume_groups import per_node_volumes, setups_of, volume_groups
from manor.model.volume_wait import VolumeWait
from manor.verwalter.scheduler.roles.placement import Location, NodeUsage, tie_value
from manor.volumes.pin import State, VolumePin
from manor.volumes.policy import placement
from manor.volumes.policy.copies import holders_of

CONFIRM_EVERY_MS: Final = 500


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


def _unavailable(this: RoleRound, name: str, *, is_daemon: bool) -> Location | None:
    key = f"{this.sandbox}/{name}"
    pin = this.pins.get(key)
    if is_daemon and pin is not None and _lock_awaits_job(this, pin):
        pin = replace(pin, lock=None)
    wait = placement.why_unavailable(key, pin, this.nodes, this.unpinned.get(name))
    if wait is None:
        return None
    host = None if pin is None else pin.host
    stale = [holder for holder in holders_of(key, this.nodes) if holder != host]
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


def why_cannot_run(this: RoleRound, user: str, setup: Setup, node: Node) -> str | None:
    """Return what keeps a service with a volume off a node, apart from its image's delivery and its resources."""
    if user in this.role.daemons and (rule := node.unmet(this.role.daemons[user].placement.require)):
        return f"{this.name}/{user} requires `{rule}`, which {node.host} does not satisfy"
    if not this.can_run(node, setup.image):
        return f"{node.host} is {node.architecture}, and cannot run the image {setup.image}"
    return None


def pin_volumes(
    this: RoleRound, pins: dict[str, VolumePin], room: NodeUsage, *, majority: bool, deleted: Collection[str] = ()
) -> None:
    """Record where the role's volumes are reported, and choose a node for new ones."""
    pin_written_volumes(this, pins)
    for group in volume_groups(this):
        placement_for(this, pins, deleted).pin_group(group, partial(_choose, this, group, room), majority=majority)
        keys = (f"{this.sandbox}/{name}" for name in group)
        if any(key in pins and pins[key].state is State.CHOSEN for key in keys):
            this.wake(this.now + CONFIRM_EVERY_MS)


def _choose(this: RoleRound, group: Sequence[str], room: NodeUsage) -> tuple[str | None, str]:
    """Return the suitable node with the most free disk, or why there is none."""
    services = {name: setup for name, setup in setups_of(this) if set(setup.volumes) & set(group)}
    require = [
        rule for name in services if name in this.role.daemons for rule in this.role.daemons[name].placement.require
    ]
    cpu = sum(setup.cpu or 0 for setup in services.values())
    memory = sum(setup.memory or 0 for setup in services.values())
    need = amounts(cpu, memory)
    running = {host for name in services for counts in this.state.place.get(name, {}).values() for host in counts}
    suitable = [
        node
        for node in this.nodes.values()
        if (node.state, node.mode) == ("alive", "active")
        and node.unmet(require) is None
        and all(this.can_run(node, setup.image) for setup in services.values())
        and (node.host in running or room.lacks(node.host, need) is None)
    ]
    if any(options.replicated for name, options in this.role.volumes.items() if name in group):
        suitable = [node for node in suitable if node.can_attach] or suitable
    # A running daemon may have data in an anonymous volume, which it takes along only on that node.
    suitable = [node for node in suitable if node.host in running] or suitable
    images = {setup.image for setup in services.values()}
    suitable = [node for node in suitable if all(node.has_image(this.sandbox, image) for image in images)]
    if not suitable:
        return None, f"no active node has the image, labels and resources for {', '.join(services)}"

    sharing = hosts_of_sharers(this, {name for setup in services.values() for name in setup.shipped_volumes})

    def rank(node: Node) -> tuple[bool, int, int]:
        free_gib = node.sandboxes.get(this.sandbox or "", {}).get("free_gib", 0)
        return node.host in sharing, free_gib, tie_value(this.name, group[0], node.host)

    return max(suitable, key=rank).host, ""
