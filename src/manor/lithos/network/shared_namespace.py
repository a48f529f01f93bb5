"""Find the network namespace of the containers with the same `shared-network`.

No member owns it: the first to start creates it, and it lasts while any of them runs. So one can restart without
cutting the others off.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable

from manor.host.kernel import process
from manor.host.lithos_files.state import Record
from manor.lithos.network.access import Access


class MemberIsStarting(Exception):
    """Another member has created the namespace, but has no process yet through which to open it."""


def open_shared_namespace(record: Record, live: Iterable[Record]) -> tuple[int, str] | None:
    """Return the namespace's descriptor and address, or None if there is none yet. Raises MemberIsStarting."""
    if record.shared_network is None:
        return None
    group = record.shared_network, Access.of(record)
    members = [other for other in live if other.id != record.id and (other.shared_network, Access.of(other)) == group]
    for member in members:
        if member.address is not None and member.init_pid is not None:
            with (
                contextlib.suppress(FileNotFoundError, ProcessLookupError),  # it has exited
                open(f"/proc/{member.init_pid}/ns/net", "rb") as namespace,
            ):
                if process.start_time(member.init_pid) == member.init_start_time:
                    return os.dup(namespace.fileno()), member.address
    for member in members:
        if member.address is not None and member.init_pid is None:
            raise MemberIsStarting(member.name)
    return None
