"""Domains and published ports that an update moves to another daemon, as when a service is renamed.

The route moves once the new daemon is ready. The old daemon runs for `min-age` longer, while the ingress reloads.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from manor.verwalter.ingress.routes import long_route, parse_domain, parse_published
from manor.verwalter.scheduler.roles.role import RoleRound


class _Handover(NamedTuple):
    route: str
    old: str
    new: str


def awaits_successor(this: RoleRound, daemon: str) -> bool:
    """Whether a removed daemon must keep running for one of its routes."""
    successors = {handover.new for handover in _handovers(this) if handover.old == daemon}
    return any(this.role.daemons[new].update_order != "stop-first" and not _is_ready(this, new) for new in successors)


def standby_routes(this: RoleRound) -> dict[str, list[str]]:
    """Daemon -> the routes that it declares, but that another daemon serves at this moment."""
    standby: dict[str, list[str]] = {}
    if (update := this.state.update) is None:
        return standby
    for route, old, new in _handovers(this):
        if this.role.update.strategy == "blue-green":
            has_moved = this.state.slot == update.growing
        else:
            has_moved = _is_ready(this, new, any_age=True) or not this.state.place.get(old)
        standby.setdefault(old if has_moved else new, []).append(route)
    return standby


def _handovers(this: RoleRound) -> Iterator[_Handover]:
    update = this.state.update
    if update is None or not this.from_release:
        return
    before = _owners(this, update.shrinking)
    for route, new in _owners(this, update.growing).items():
        if before.get(route, new) != new:
            yield _Handover(route, before[route], new)


def _owners(this: RoleRound, slot: str) -> dict[str, str]:
    """Route -> daemon."""
    owners = {}
    for name, daemon in this.role_of(this.state.slots[slot]).daemons.items():
        routes = [*map(parse_domain, daemon.domains), *map(parse_published, daemon.publish)]
        routes += [long_route(name, route) for route in daemon.routes]
        owners.update({str(route): name for route in routes})
    return owners


def _is_ready(this: RoleRound, daemon: str, *, any_age: bool = False) -> bool:
    update = this.state.update
    assert update is not None
    slot = this.state.slot if this.is_unchanged(daemon) else update.growing
    ready = this.ready(daemon, slot, this.placed(daemon, slot), since=update.goal_ts, any_age=any_age)
    return ready >= this.total(daemon)
