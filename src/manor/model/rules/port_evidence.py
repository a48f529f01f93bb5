"""Work out where a release's new instances must listen.

lithos keeps an instance from being ready while an expected port is closed. Only a release with `named_ports` has any.
"""

from __future__ import annotations

from collections.abc import Iterable

from manor.model.ingress.routes import long_route, parse_domain, parse_published, required_ports
from manor.model.network.expected_ports import EPHEMERAL_PORTS, ExpectedPorts
from manor.model.responses import Phase
from manor.model.role_state import Predecessor
from manor.model.rules.pacing import stops_first
from manor.model.rules.role import RoleRound


def expected_ports(role: RoleRound, daemon: str) -> ExpectedPorts | None:
    """Return where the daemon's new instances must listen, or None if anywhere will do."""
    slot = role.candidate_slot
    if slot is None or role.is_unchanged(daemon) or daemon not in role.state.slots[slot].daemons:
        return None
    process = role.daemon_record(daemon, slot)
    if process is None or process.named_ports is None:
        return None
    named = _tcp_ports(process.named_ports)
    served = [port for port in _predecessor(role, daemon).ports if port in named or port not in EPHEMERAL_PORTS]
    still_named = [port for port in named if port in served]
    required = set(_route_targets(role, daemon, slot))
    known = {*served, *named}
    update = role.state.update
    if update is not None and daemon in role.state.slots[update.source].daemons:
        # A route that led nowhere before must not block every update.
        required -= {group for group in _route_targets(role, daemon, update.source) if set(group).isdisjoint(served)}
        exposed_before = role.state.slots[update.source].daemons[daemon].exposed_ports
        known.update(_tcp_ports(set(process.exposed_ports) - set(exposed_before)))
    if still_named:
        required.add((still_named[0],))
    if not required and not served:
        return None
    return ExpectedPorts(
        required=tuple(sorted(required)), inherited=tuple(still_named or served), known=tuple(sorted(known))
    )


def returning_ports(role: RoleRound, daemon: str) -> ExpectedPorts | None:
    """Return where the old instances listened, while their update is undone.

    lithos checks them as soon as they do so again, because requests may be waiting.
    """
    update = role.state.update
    ports = tuple(port for port in _predecessor(role, daemon).ports if port not in EPHEMERAL_PORTS)
    if update is None or update.phase is not Phase.REVERTING or not ports or not stops_first(role, daemon):
        return None
    return ExpectedPorts(inherited=ports, known=ports)


def _predecessor(role: RoleRound, daemon: str) -> Predecessor:
    update = role.state.update
    return Predecessor() if update is None else update.predecessors.get(daemon, Predecessor())


def _route_targets(role: RoleRound, daemon: str, slot: str) -> list[tuple[int, ...]]:
    declared = role.role_of(role.state.slots[slot]).daemons.get(daemon)
    if declared is None:
        return []
    routes = [*map(parse_domain, declared.domains), *map(parse_published, declared.publish)]
    routes += [long_route(daemon, route) for route in declared.routes if route.port and not route.redirect]
    return required_ports(routes)


def _tcp_ports(ports: Iterable[str]) -> list[int]:
    numbers = (port.removesuffix("/tcp") for port in ports)
    return [int(number) for number in numbers if number.isdecimal()]
