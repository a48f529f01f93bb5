"""The TCP sockets of a process's network namespace, from /proc. Source: proc_pid_net(5)."""

from __future__ import annotations

import contextlib
import ipaddress
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

_LISTEN: Final = "0A"  # include/net/tcp_states.h


class ListeningSocket(NamedTuple):
    port: int
    is_loopback: bool


def listening_sockets(pid: int) -> Iterator[ListeningSocket]:
    """Nothing if the process has exited."""
    for table in tcp_tables(str(pid)):
        with contextlib.suppress(OSError), open(f"/proc/{pid}/net/{table}") as file:
            file.readline()
            for line in file:
                _, local, _, state, *_ = line.split()
                if state != _LISTEN:  # the kernel lists those first
                    break
                address, _, port = local.partition(":")
                yield ListeningSocket(int(port, 16), _is_loopback(address))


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
