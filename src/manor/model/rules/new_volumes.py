"""Choose the node of a role's new volumes."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import partial
from typing import Final

from manor.model.rules.node_usage import NodeUsage, tie_value
from manor.model.rules.nodes import Node, amounts
from manor.model.rules.role import RoleRound
from manor.model.rules.shipped_volumes import hosts_of_sharers, pin_written_volumes, placement_for
from manor.model.rules.volume_groups import setups_of, volume_groups
from manor.volumes.pin import State, VolumePin

CONFIRM_EVERY_MS: Final = 500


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
