"""Domains and published ports that an update moves to another daemon, as when a service is renamed.

The route moves once the new daemon is ready. The old daemon runs ten seconds longer, while the ingress reloads.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from manor.verwalter.ingress.routes import long_route, parse_domain, parse_published
from manor.verwalter.scheduler.roles.role import RoleRound

_RELOAD_MS: Final = 10_000  # for the report, the schedule and the reload of nginx on a busy node


class _Handover(NamedTuple):
    route: str
    old: str
    new: str


def awaits_successor(this: RoleRound, daemon: str) -> bool:
    """Whether a removed daemon must keep running for one of its routes."""
    successors = {handover.new for handover in _handovers(this) if handover.old == daemon}
    awaited = (new for new in successors if this.role.daemons[new].update_order != "stop-first")
    return not all(_is_ready(this, new) and _is_ready(this, new, age_ms=_RELOAD_MS) for new in awaited)


def awaits_ingress(this: RoleRound) -> bool:
    """Whether the update must not end yet, because that would stop a daemon that may still get requests."""
    update = this.state.update
    if update is None or this.role.update.strategy == "blue-green":  # which has `keep-old`
        return False
    removed = this.state.slots[update.shrinking].daemons.keys() - this.state.slots[update.growing].daemons.keys()
    successors = (new for _, old, new in _handovers(this) if old in removed and this.state.place.get(old))
    return any(_is_ready(this, new) and not _is_ready(this, new, age_ms=_RELOAD_MS) for new in successors)


def is_predecessor(this: RoleRound, daemon: str) -> bool:
    """Whether the update removes the daemon and moves one of its routes. It must be reachable until nginx reloads."""
    update = this.state.update
    if update is None or daemon in this.state.slots[update.growing].daemons:
        return False
    return any(handover.old == daemon for handover in _handovers(this))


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


def _is_ready(this: RoleRound, daemon: str, *, any_age: bool = False, age_ms: int = 0) -> bool:
    update = this.state.update
    assert update is not None
    slot = this.state.slot if this.is_unchanged(daemon) else update.growing
    ready = this.ready(daemon, slot, this.placed(daemon, slot), since=update.goal_ts, any_age=any_age, age_ms=age_ms)
    return ready >= this.total(daemon)
