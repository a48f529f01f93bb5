"""Hold back a new instance until it listens, if the other instances of its service do.

Without a declared port or a health check, an instance is ready as soon as it starts. A rolling update would then send
it connections, and stop its predecessor, before it accepts any.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final, NamedTuple

from manor.kernel.tcp_sockets import listening_sockets
from manor.kernel.tcp_sockets import tcp_tables as tcp_tables
from manor.lithos.formats.field_types import InstanceName
from manor.lithos.formats.services import Backend, ServiceMap
from manor.lithos.formats.state import Record

LISTEN_WITHIN_S: Final = 60.0  # the new version may have become a worker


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
    """`known`: the previous `listening`. `now` is in seconds since boot."""
    servers = {
        f"{service.sandbox}/{entry}"
        for service in services.services.values()
        if service.listens
        for entry in service.backends.get(services.node, Backend()).entries
    }
    found = Listeners(set(), [], set())
    for record in records:
        if record.networks and record.ready_at is not None and record.owner == "master":
            if record.id in known or is_listening(record):
                found.listening.add(record.id)
            elif not is_overdue(record, now):
                found.expected.append(record)
                if InstanceName.parse(record.name).entry in servers:
                    found.held_back.add(record.id)
    return found


def is_overdue(record: Record, now: float) -> bool:
    return now > (record.ready_at or 0.0) + LISTEN_WITHIN_S


def is_listening(record: Record) -> bool:
    """Whether the container has a TCP port that others can connect to."""
    pid = record.init_pid
    return pid is not None and any(not socket.is_loopback for socket in listening_sockets(pid))
