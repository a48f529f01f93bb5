"""Find the new instances that evidently listen elsewhere than `rules/port_evidence.py` expects."""

from __future__ import annotations

from collections.abc import Iterator

from manor.model.network.expected_ports import ListeningPorts
from manor.model.reports import Instance
from manor.model.role_state import Predecessor, Update
from manor.model.rules.nodes import READY
from manor.model.rules.port_evidence import expected_ports
from manor.model.rules.role import RoleRound
from manor.model.rules.starts import instance_reports, may_convert_data
from manor.model.updates.deadlines import deadline, start_limit_ms
from manor.model.updates.faults import Fault, FaultKind


def note_listeners(role: RoleRound) -> None:
    """Record where the old instances listen, and since when new ones listen elsewhere."""
    state = role.state
    if state.update is not None:
        _note_predecessors(role, state.update)
    daemons = role.changed_daemons(role.candidate_slot) if role.candidate_slot else []
    suspects = [daemon for daemon in daemons if _find_fault(role, daemon) is not None]
    state.wrong_port_ts = {daemon: state.wrong_port_ts.get(daemon, role.now) for daemon in suspects}


def find_wrong_ports(role: RoleRound) -> Iterator[Fault]:
    """Yield the daemons that have listened elsewhere for too long. A first version can have some too."""
    for daemon, since in role.state.wrong_port_ts.items():
        evident_at = deadline(role, since, start_limit_ms(role, daemon, is_suspect=True))
        if role.now >= evident_at and (fault := _find_fault(role, daemon)) is not None:
            yield fault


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


def _find_fault(role: RoleRound, daemon: str) -> Fault | None:
    """Describe a new instance that listens elsewhere. A database may do that while it prepares its data.

    One that has left its predecessor's port for another has failed. A new image that listens at localhost has not,
    because images run a private server there while they upgrade their data.
    """
    expected = expected_ports(role, daemon)
    update = role.state.update
    if expected is None or role.candidate_slot is None:
        return None
    may_upgrade = update is None or may_convert_data(role, update, daemon)
    if daemon in role.state.databases and may_upgrade:
        return None
    for _, instance in instance_reports(role, daemon, role.candidate_slot):
        ports = _ports_of(instance)
        if instance.state == "starting" and expected.listens_elsewhere(ports):
            is_at_localhost = any(port in ports.loopback for port in expected.missing(ports))
            is_private = may_upgrade and (is_at_localhost or not expected.inherited)
            kind = FaultKind.PRIVATE_PORT if is_private else FaultKind.BROKEN
            return Fault(kind, daemon, expected.describe_fault(ports))
    return None


def _ports_of(instance: Instance) -> ListeningPorts:
    return instance.open_ports or ListeningPorts()
