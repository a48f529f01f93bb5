"""Work out where a release's new instances must listen, and find those that evidently listen elsewhere.

lithos keeps an instance from being ready while an expected port is closed. Only a release with `named_ports` has any.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

from manor.model.ingress.routes import long_route, parse_domain, parse_published, required_ports
from manor.model.network.expected_ports import EPHEMERAL_PORTS, ExpectedPorts, ListeningPorts
from manor.model.reports import Instance
from manor.model.responses import Phase
from manor.model.role_state import Predecessor, Update
from manor.model.rules.nodes import READY
from manor.model.rules.pacing import stops_first
from manor.model.rules.role import RoleRound
from manor.model.rules.starts import instance_reports, may_convert_data

_EVIDENT_AFTER_MS: Final = 5_000  # beyond the time that the predecessor took to start: ports open one by one
_ASSUMED_START_MS: Final = 25_000  # without a predecessor


class _Fault(NamedTuple):
    text: str
    is_at_localhost: bool


def note_ports(role: RoleRound) -> None:
    """Record where the old instances listen, and set `wrong_ports` for the new ones.

    One that has left its predecessor's port for another has failed, whatever it may do to a volume. One that
    listens at localhost has not, because images run a private server there while they upgrade their data.
    """
    state = role.state
    if state.update is not None:
        _note_predecessors(role, state.update)
    suspected = {}
    for daemon in role.changed_daemons(role.candidate_slot) if role.candidate_slot else ():
        fault = _find_fault(role, daemon)
        if fault is None:
            continue
        suspected[daemon] = state.wrong_port_ts.get(daemon, role.now)
        predecessor = _predecessor(role, daemon)
        start_ms = predecessor.start_ms if predecessor.ports else _ASSUMED_START_MS
        evident_at = suspected[daemon] + start_ms + _EVIDENT_AFTER_MS
        if role.now >= evident_at:
            role.wrong_ports[daemon] = fault.text
            if predecessor.ports and not fault.is_at_localhost:
                role.failed_daemons[daemon] = fault.text
        else:
            role.wake(evident_at)
    state.wrong_port_ts = suspected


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


def _note_predecessors(role: RoleRound, update: Update) -> None:
    for daemon in role.changed_daemons(update.source):
        if daemon in update.predecessors:
            continue
        reported = (instance for _, instance in instance_reports(role, daemon, update.source))
        serving = [instance for instance in reported if instance.state == READY and _ports_of(instance).reachable]
        if serving:
            common = set.intersection(*(set(_ports_of(instance).reachable) for instance in serving))
            start_ms = max(instance.start_ms or 0 for instance in serving)
            at_once = all(instance.passed_first_check for instance in serving)
            update.predecessors[daemon] = Predecessor(
                ports=sorted(common), start_ms=start_ms, passed_first_check=at_once
            )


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


def _find_fault(role: RoleRound, daemon: str) -> _Fault | None:
    """Describe a new instance that listens elsewhere. A database may do that while it prepares its data."""
    expected = expected_ports(role, daemon)
    update = role.state.update
    if expected is None or role.candidate_slot is None:
        return None
    if daemon in role.state.databases and (update is None or may_convert_data(role, update, daemon)):
        return None
    for _, instance in instance_reports(role, daemon, role.candidate_slot):
        ports = _ports_of(instance)
        if instance.state == "starting" and expected.listens_elsewhere(ports):
            is_at_localhost = any(port in ports.loopback for port in expected.missing(ports))
            return _Fault(expected.describe_fault(ports), is_at_localhost)
    return None


def _ports_of(instance: Instance) -> ListeningPorts:
    return instance.open_ports or ListeningPorts()


def _tcp_ports(ports: Iterable[str]) -> list[int]:
    numbers = (port.removesuffix("/tcp") for port in ports)
    return [int(number) for number in numbers if number.isdecimal()]
