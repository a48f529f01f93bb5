"""Hold back a new instance until it listens, if the other instances of its service do.

Without a declared port or a health check, an instance is ready as soon as it starts. A rolling update would then send
it connections, and stop its predecessor, before it accepts any.
"""

from __future__ import annotations

import contextlib
import ipaddress
import re
import sys
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path
from typing import Final, NamedTuple

from manor.lithos.formats.field_types import InstanceName
from manor.lithos.formats.services import Backend, ServiceMap
from manor.lithos.formats.state import Record

LISTEN_WITHIN_S: Final = 60.0  # the new version may have become a worker
_LISTEN: Final = "0A"  # include/net/tcp_states.h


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
    for table in tcp_tables(str(record.init_pid)):
        with contextlib.suppress(OSError), open(f"/proc/{record.init_pid}/net/{table}") as file:
            file.readline()
            for line in file:
                _, local, _, state, *_ = line.split()
                if state != _LISTEN:  # the kernel lists those first
                    break
                if not _is_loopback(local.partition(":")[0]):
                    return True
    return False


def tcp_tables(pid: str) -> Iterator[str]:
    """Those of a process's `tcp` and `tcp6` that list an open socket. Reading one scans all of the machine's."""
    for table, counters in (("tcp", "sockstat"), ("tcp6", "sockstat6")):
        with contextlib.suppress(OSError):
            if not re.search(rb"(?m)^TCP6?: inuse 0\b", Path(f"/proc/{pid}/net/{counters}").read_bytes()):
                yield table


def _is_loopback(text: str) -> bool:
    """`text`: an address as 32-bit words in hexadecimal, each in the machine's byte order."""
    words = (int(text[start : start + 8], 16).to_bytes(4, sys.byteorder) for start in range(0, len(text), 8))
    address = ipaddress.ip_address(b"".join(words))
    return (getattr(address, "ipv4_mapped", None) or address).is_loopback
