"""When failures say nothing about a watched release. Counting stops then, and starts from zero afterwards.

That is during maintenance mode and `manor restart`, while a node of the project does not respond, and while a service
that is not judged is down, also in a project on a shared network.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

from manor.model.responses import Phase
from manor.model.role_state import Watch
from manor.model.rules.role import RoleRound
from manor.model.rules.starts import instance_reports
from manor.model.updates.excuses import find_outages
from manor.model.updates.health_query import RETIRED_WITHIN_MS
from manor.verwalter.scheduler.roles.watch_queries import SAMPLE_MS, watched_slot

_RECOVERY_MS: Final = 15_000  # for clients to reconnect to what was down


def reachable_roles(role: RoleRound, roles: Iterable[RoleRound]) -> list[RoleRound]:
    """Return the role itself, and those that it may depend on."""
    linked = {role.name, *(partner.name for partner in role.partners)}
    return [
        other
        for other in roles
        if other.name in linked or set(other.declaration.networks) & set(role.declaration.networks)
    ]


def affected_daemons(role: RoleRound, changed: Sequence[str]) -> list[str]:
    return [
        name
        for name in sorted(role.declaration.daemons)
        if set(role.declaration.with_dependencies([name])) & set(changed)
    ]


def down_daemons(roles: Iterable[RoleRound]) -> list[str]:
    return [f"{role.name}/{daemon}" for role in roles for daemon in find_outages(role)]


def has_all_reports(role: RoleRound, roles: Sequence[RoleRound]) -> bool:
    """Return whether the roles' live nodes have reported. Until then, a new leader cannot tell what is down."""
    return all(role.nodes[host].reported or role.nodes[host].state != "alive" for host in _hosts(role, roles))


def interrupt(watch: Watch) -> None:
    watch.requests_ts = watch.crashes_ts = watch.suspected_ts = None
    watch.settle_ms = _RECOVERY_MS


def pause_or_resume(role: RoleRound, watch: Watch, roles: Sequence[RoleRound], died: Mapping[str, int]) -> str | None:
    """Set since when requests and crashes count. Returns why some do not."""
    if cause := next(_outside_causes(role, watch, roles, died), None):
        interrupt(watch)
        return cause
    update = role.state.update
    # While instances are being replaced, `health_query.py` judges their crashes.
    has_started = update is None or update.is_holding
    if watch.crashes_ts is None and has_started:
        watch.crashes_ts = role.now + watch.settle_ms - SAMPLE_MS
    down = [daemon for daemon in affected_daemons(role, watch.changed) if role.is_down(daemon)]
    if has_started:
        dependents = (
            name for name in role.declaration.daemons if set(role.declaration.with_dependencies([name])[1:]) & set(down)
        )
        watch.excused = sorted({*watch.excused, *dependents})
    if cause := next(_downtime_causes(role, watch, down), None):
        watch.requests_ts = None
        watch.settle_ms = max(watch.settle_ms, RETIRED_WITHIN_MS)
    elif watch.requests_ts is None and _gets_requests(role):
        watch.requests_ts = role.now + watch.settle_ms
        watch.settle_ms = 0
    return cause


def _outside_causes(
    role: RoleRound, watch: Watch, roles: Sequence[RoleRound], died: Mapping[str, int]
) -> Iterator[str]:
    for host in _hosts(role, roles):
        if role.nodes[host].state == "suspect" or died.get(host) == role.now:
            yield f"{host} does not respond"
    if role.state.update is not None and role.incoming_version is None:
        yield "it is being restarted"
    affected = affected_daemons(role, watch.changed)
    needed = {f"{role.name}/{daemon}" for daemon in role.declaration.with_dependencies(affected)}
    ignored = (set(watch.baseline.down) - needed) | {f"{role.name}/{daemon}" for daemon in affected}
    released = role.state.slots[watched_slot(role, watch)].daemons
    ignored |= {f"{role.name}/{daemon}" for daemon in role.declaration.daemons if daemon not in released}
    yield from (f"{name.removeprefix(f'{role.name}/')} is down" for name in down_daemons(roles) if name not in ignored)


def _downtime_causes(role: RoleRound, watch: Watch, down: Iterable[str]) -> Iterator[str]:
    """Yield the reasons why services are down.

    Downtime is no error of the release: it may be a stop-first update, a backup, or an operator's doing.
    """
    if role.state.maintenance.services:
        yield "maintenance mode is on"
    if role.state.version not in (watch.verdict.version, watch.verdict.compared_with):
        yield f"{role.state.version} still serves"  # it looked bad, and the ingress cannot tell whose an error is
    slot = watched_slot(role, watch)
    for daemon in filter(role.state.slots[slot].daemons.__contains__, down):
        is_unused = f"{role.name}/{daemon}" in watch.baseline.down and not role.placed(daemon, slot)
        is_unhealthy = any(instance.state == "unhealthy" for _, instance in instance_reports(role, daemon, slot))
        if not is_unused and not is_unhealthy:
            yield f"{daemon} is down"


def _gets_requests(role: RoleRound) -> bool:
    update = role.state.update
    if update is None or update.phase is Phase.SWITCHED:
        return True
    is_ready = any(role.is_serving(daemon, update.target) for daemon in role.changed_daemons(update.target))
    return is_ready and role.declaration.update.strategy != "blue-green"


def _hosts(role: RoleRound, roles: Sequence[RoleRound]) -> list[str]:
    return sorted({host for other in roles for host in other.state.hosts} & role.nodes.keys())
