"""Tell a new instance that fails its health check from one that starts slowly.

It fails once Docker would call it unhealthy, and it has listened for clearly longer than its predecessor took to
become ready. Without that evidence it has the whole `up-timeout`, as has every instance with a volume.
"""

from __future__ import annotations

from collections.abc import Iterator

from manor.model.network.expected_ports import ListeningPorts
from manor.model.reports import Instance
from manor.model.role_state import AdvancingUpdate
from manor.model.rules.port_evidence import expected_ports
from manor.model.rules.role import RoleRound
from manor.model.rules.starts import instance_reports
from manor.model.updates.deadlines import deadline, start_limit_ms
from manor.model.updates.excuses import find_unplanned_outages
from manor.model.updates.faults import Fault, FaultKind


def note_unready(role: RoleRound, update: AdvancingUpdate) -> None:
    """Record since when each daemon has had a new instance that listens, but has not passed its check."""
    daemons = [] if update.is_paused else role.changed_daemons(update.target)
    unready = [daemon for daemon in daemons if any(_listening_but_unready(role, update, daemon))]
    if unready and find_unplanned_outages(role, unready):
        unready = []
    update.unready_ts = {daemon: update.unready_ts.get(daemon, role.now) for daemon in unready}


def find_failing_checks(role: RoleRound, update: AdvancingUpdate) -> Iterator[Fault]:
    """Yield the daemons whose new instances evidently fail their health check."""
    for daemon, since in update.unready_ts.items():
        evident_at = deadline(role, since, start_limit_ms(role, daemon, is_suspect=True))
        for host, instance in _listening_but_unready(role, update, daemon):
            if instance.check_failed and role.now >= evident_at:
                remedy = "if it only needs longer, raise its `start_period`"
                yield Fault(FaultKind.BROKEN, daemon, f"fails its health check on {host}: {instance.error}; {remedy}")


def _listening_but_unready(role: RoleRound, update: AdvancingUpdate, daemon: str) -> Iterator[tuple[str, Instance]]:
    """Yield the starting instances without a volume that have opened their predecessor's ports, with their nodes."""
    expected = expected_ports(role, daemon)
    if expected is None or role.state.slots[update.target].daemons[daemon].volumes:
        return
    for host, instance in instance_reports(role, daemon, update.target):
        ports = instance.open_ports or ListeningPorts()
        if instance.state == "starting" and expected.listens_as_before(ports) and not instance.writes_to_host:
            yield host, instance
