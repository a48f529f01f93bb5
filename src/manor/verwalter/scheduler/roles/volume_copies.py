"""Which copy of a named volume is the live one.

The live copy is the one on the pinned node. Any other is stale, even if it is the only one left, and becomes live only
by an operator's action. The one exception is a copy that appears on an empty node while nothing can write to the
volume: a move, a load or an operator has just put it there.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from msgspec.structs import replace

from manor.verwalter.scheduler.roles.nodes import Node
from manor.verwalter.scheduler.roles.state import VolumePin


def has_copy(node: Node, key: str) -> bool | None:
    """Whether a node has the volume `SANDBOX/NAME`; None if it has not reported on that sandbox."""
    sandbox, _, name = key.partition("/")
    reported = node.sandboxes.get(sandbox, {}).get("volumes")
    return None if reported is None else name in reported


def holders_of(key: str, nodes: Mapping[str, Node]) -> list[str]:
    """The nodes that have a copy and are not dead."""
    return [host for host, node in nodes.items() if node.state != "dead" and has_copy(node, key)]


def is_gone(key: str, pin: VolumePin, nodes: Mapping[str, Node]) -> bool:
    """Whether the pinned node was forgotten, or no longer has the volume, as after a reinstall."""
    return pin.host not in nodes or (pin.exists and has_copy(nodes[pin.host], key) is False)


def moved(pin: VolumePin | None, host: str, now: int, *, exists: bool) -> VolumePin:
    """The pin of a volume whose data is on `host` now. `exists`: that node has reported it."""
    if pin is None:
        return VolumePin(host=host, ts=now, confirmed=True, exists=exists)
    arriving = not exists and (pin.exists or pin.arriving)
    return VolumePin(
        host=host, ts=now, confirmed=True, exists=exists, arriving=arriving, lock=pin.lock, backups=pin.backups
    )


def follow_copies(pins: dict[str, VolumePin], nodes: Mapping[str, Node], now: int, say: Callable[[str], None]) -> None:
    """Update all pins from the nodes' reports, also those of volumes that no role uses."""
    for key, pin in pins.items():
        pins[key] = _follow(key, pin, nodes, now)
        if pins[key].host != pin.host:
            say(f"volume {key} is on {pins[key].host}")


def _follow(key: str, pin: VolumePin, nodes: Mapping[str, Node], now: int) -> VolumePin:
    node = nodes.get(pin.host)
    is_alive = node is not None and node.state == "alive"
    if node is not None and has_copy(node, key):
        pin = replace(pin, confirmed=True, stored_by=[], exists=True, arriving=False, awaits_dump=False)
        if is_alive and pin.lock is None:  # it may be written to from now on
            return replace(pin, empty_on=[])
    elif pin.arriving and not is_alive:  # it failed before its report; if it returns without the data, that is a loss
        pin = replace(pin, exists=True, arriving=False)
    gone = is_gone(key, pin, nodes)
    if not pin.confirmed or not (gone or pin.lock is not None):
        return pin
    fresh = [host for host in holders_of(key, nodes) if host in pin.empty_on]
    if gone and len(fresh) == 1:
        return moved(pin, fresh[0], now, exists=True)
    empty = {host for host, other in nodes.items() if other.state == "alive" and has_copy(other, key) is False}
    return replace(pin, empty_on=sorted({*pin.empty_on, *empty} - {pin.host}))
