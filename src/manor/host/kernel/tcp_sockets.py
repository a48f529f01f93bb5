"""The TCP sockets of a process's network namespace, from /proc. Source: proc_pid_net(5)."""

from __future__ import annotations

import contextlib
import ipaddress
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

# include/net/tcp_states.h
FIN_WAIT2: Final = "05"
TIME_WAIT: Final = "06"
LISTEN: Final = "0A"


class TcpSocket(NamedTuple):
    """A row of a table, in the kernel's notation. `address_of` and `port_of` decode its endpoints."""

    local: str
    remote: str
    state: str
    inode: str


class ListeningSocket(NamedTuple):
    port: int
    is_loopback: bool


def listening_sockets(pid: int) -> Iterator[ListeningSocket]:
    """Nothing if the process has exited."""
    for address, port in listening_addresses(pid):
        yield ListeningSocket(port, address.is_loopback)


def listening_addresses(pid: int) -> Iterator[tuple[ipaddress.IPv4Address | ipaddress.IPv6Address, int]]:
    """Yield the address and port of each listening socket."""
    for table in tcp_tables(str(pid)):
        with contextlib.suppress(OSError):
            for socket in read_sockets(str(pid), table):
                if socket.state != LISTEN:  # the kernel lists those first
                    break
                yield address_of(socket.local), port_of(socket.local)


def read_sockets(pid: str, table: str) -> Iterator[TcpSocket]:
    """Yield the rows of a process's `tcp` or `tcp6`. Raises OSError."""
    with open(f"/proc/{pid}/net/{table}") as file:
        file.readline()
        for _, local, remote, state, _, _, _, _, _, inode, *_ in map(str.split, file):
            yield TcpSocket(local, remote, state, inode)


def tcp_tables(pid: str) -> Iterator[str]:
    """Those of a process's `tcp` and `tcp6` that list an open socket. Reading one scans all of the machine's."""
    for table, counters in (("tcp", "sockstat"), ("tcp6", "sockstat6")):
        with contextlib.suppress(OSError):
            if not re.search(rb"(?m)^TCP6?: inuse 0\b", Path(f"/proc/{pid}/net/{counters}").read_bytes()):
                yield table


def port_of(endpoint: str) -> int:
    return int(endpoint.partition(":")[2], 16)


def address_of(endpoint: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    """Decode an address of 32-bit words in hexadecimal, each in the machine's byte order."""
    text = endpoint.partition(":")[0]
    words = (int(text[start : start + 8], 16).to_bytes(4, sys.byteorder) for start in range(0, len(text), 8))
    address = ipaddress.ip_address(b"".join(words))
    return getattr(address, "ipv4_mapped", None) or address
