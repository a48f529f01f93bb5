"""Hold back a new instance until it listens, if the other instances of its service do.

Without a declared port or a health check, an instance is ready as soon as it starts. A rolling update would then send
it connections, and stop its predecessor, before it accepts any.

During an update, the service map may say on which ports. No time limit lifts that. Nor does a rollback, which
takes those ports out of the map: in a pause, a withdrawn instance keeps its traffic only if it has had some.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from manor.host.kernel.tcp_sockets import listening_sockets
from manor.host.lithos_files.field_types import InstanceName
from manor.host.lithos_files.state import Record
from manor.model.network.expected_ports import ExpectedPorts, ListeningPorts
from manor.model.network.service_map import Backend, MovedPort, ServiceMap

LISTEN_WITHIN_S: Final = 60.0  # the new version may have become a worker
_DNS_PORT: Final = 53  # lithos listens on it in each container


class Listeners(NamedTuple):
    """The containers with `networks` that became ready.

    Attributes:
        listening: the ids of those that have had a listening port.
        expected: those that may still open one.
        held_back: the ids of those of `expected` that must not count as ready yet.
    """

    listening: set[str]
    expected: list[Record]
    held_back: set[str]


def find_listeners(services: ServiceMap, records: Iterable[Record], known: Collection[str], now: float) -> Listeners:
    """Find the containers that listen. `known` is the previous `listening`; `now` is in seconds since boot."""
    servers = {
        f"{service.sandbox}/{entry}"
        for service in services.services.values()
        if service.listens
        for entry in service.backends.get(services.node, Backend()).entries
    }
    expectations = expectations_of(services)
    found = Listeners(set(), [], set())
    for record in records:
        if record.networks and record.ready_at is not None and record.owner == "master":
            if record.id in known or is_listening(record):
                found.listening.add(record.id)
            elif not is_overdue(record, now):
                found.expected.append(record)
                if InstanceName.parse(record.name).entry in servers:
                    found.held_back.add(record.id)
            expected = expectations.get(InstanceName.parse(record.name).entry)
            if expected is not None and has_own_ports(record) and expected.missing(read_ports(record)):
                found.held_back.add(record.id)
    return found


def _find_withdrawn_in_pause(services: ServiceMap, records: Iterable[Record]) -> set[str]:
    """Return the ids of the containers of paused services that are stopping, or that the map no longer wants."""
    current: set[str] = set()
    draining: set[str] = set()
    for service in services.services.values():
        if service.pause is not None:
            here = service.backends.get(services.node, Backend())
            current.update(f"{service.sandbox}/{entry}" for entry in here.entries)
            draining.update(f"{service.sandbox}/{entry}" for entry in here.draining)
    withdrawn = set()
    for record in records if current or draining else ():
        entry = InstanceName.parse(record.name).entry
        if entry in draining or (entry in current and record.state == "stopping"):
            withdrawn.add(record.id)
    return withdrawn


def find_admitted(
    services: ServiceMap, records: Collection[Record], listeners: Listeners, admitted: Collection[str] | None
) -> set[str]:
    """Return the ids of the ready containers that may get traffic. `admitted` is the previous result, if known."""
    ready = {record.id for record in records if record.ready_at is not None} - listeners.held_back
    if admitted is None:
        return ready
    return ready - _find_withdrawn_in_pause(services, records).difference(admitted)


def expectations_of(services: ServiceMap) -> dict[str, ExpectedPorts]:
    """Return the expected ports by `SANDBOX/ENTRY`."""
    return {
        f"{service.sandbox}/{entry}": expected
        for service in services.services.values()
        for entry, expected in service.expected_ports.items()
    }


def find_substitute_ports(services: ServiceMap, records: Iterable[Record]) -> dict[tuple[str, int], int]:
    """Return (container id, a moved port that it has closed) -> the port on which it listens instead."""
    moves: dict[str, tuple[MovedPort, ...]] = {}
    for service in services.services.values():
        if service.moved_ports:
            here = service.backends.get(services.node, Backend())
            moves |= {f"{service.sandbox}/{entry}": service.moved_ports for entry in (*here.entries, *here.draining)}
    substitutes = {}
    for record in records if moves else ():
        moved_ports = moves.get(InstanceName.parse(record.name).entry, ())
        open_ports = read_ports(record).reachable if moved_ports else ()
        for move in moved_ports:
            for port, substitute in ((move.old, move.new), (move.new, move.old)):
                if port not in open_ports and substitute in open_ports:
                    substitutes[record.id, port] = substitute
    return substitutes


def has_own_ports(record: Record) -> bool:
    """Return whether it is a running instance that has itself opened all sockets of its network namespace."""
    is_instance = record.owner == "master" and record.state == "running"
    return is_instance and bool(record.networks) and record.shared_network is None and not record.ports


def read_ports(record: Record) -> ListeningPorts:
    """Return the ports on which the container listens now."""
    sockets = [] if record.init_pid is None else list(listening_sockets(record.init_pid))
    reachable = {socket.port for socket in sockets if not socket.is_loopback}
    loopback = {socket.port for socket in sockets} - reachable - {_DNS_PORT}
    return ListeningPorts(reachable=tuple(sorted(reachable)), loopback=tuple(sorted(loopback)))


def is_overdue(record: Record, now: float) -> bool:
    return now > (record.ready_at or 0.0) + LISTEN_WITHIN_S


def is_listening(record: Record) -> bool:
    """Return whether the container has a TCP port that others can connect to."""
    pid = record.init_pid
    return pid is not None and any(not socket.is_loopback for socket in listening_sockets(pid))
