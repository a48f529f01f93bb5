"""Find out whether this node can run Ceph. Nothing is changed."""

from __future__ import annotations

import contextlib
import errno
import os
import re
import socket
import time
from collections.abc import Sequence
from typing import Final

from manor.config.ports import CANTAL_PORT
from manor.host.ceph.agent_unit import is_agent_enabled
from manor.host.ceph.config import MONITOR_PORT, read_config
from manor.host.ceph.daemons import stored_server_id
from manor.host.ceph.programs import StorageError, run
from manor.host.ceph.protocol import NodeFacts

_ROUND_TRIPS: Final = 5


def gather_facts(address: str, peers: Sequence[str]) -> NodeFacts:
    bind_error = _bind_error(address)
    release = re.search(r"version (\d+)\.", _output("rbd", "--version") or "")
    return NodeFacts(
        config=read_config(),
        server_id=stored_server_id(),
        is_agent_enabled=is_agent_enabled(),
        memory=os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"),
        has_kernel_client=_output("modprobe", "--dry-run", "rbd") is not None,
        has_address=bind_error != errno.EADDRNOTAVAIL,
        are_ports_free=bind_error != errno.EADDRINUSE,
        is_clock_synchronized=_output("timedatectl", "show", "--value", "--property=NTPSynchronized") == "yes",
        round_trip_ms=max(map(_round_trip_ms, peers), default=0),
        ceph_release=int(release[1]) if release else 0,
    )


def _output(*words: str) -> str | None:
    try:
        return run(*words).strip()
    except (StorageError, OSError):
        return None


def _bind_error(address: str) -> int | None:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    try:
        socket.create_server((address, MONITOR_PORT), family=family).close()
    except OSError as error:
        return error.errno
    return None


def _round_trip_ms(address: str) -> float:
    """Return the time of the fastest of several TCP handshakes; 0 for a node that is down."""
    times = []
    with contextlib.suppress(OSError):
        for _ in range(_ROUND_TRIPS):
            started_at = time.monotonic()
            with socket.create_connection((address, CANTAL_PORT), timeout=2):
                times.append((time.monotonic() - started_at) * 1000)
    return min(times, default=0)
