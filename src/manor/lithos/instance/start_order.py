"""Start containers one after the other if they share a directory and might be the same database server. No I/O.

A server can be observed only once it runs. So a container waits until each earlier one of its kind has either become a
server, or had the time to. That time grows with the signs of a database, and is short for ordinary replicas.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from manor.host.lithos_files.state import Record
from manor.lithos.instance.database_claims import ANY_SERVER, Claim, Writer

_TICKS_PER_S: Final = os.sysconf("SC_CLK_TCK")
_INSTANCE_SUFFIX: Final = re.compile(r"(-[ab](-[0-9]+)?)?\.[0-9]+$")  # verwalter's entries alternate between -a and -b


class _Patience(NamedTuple):
    """The age at which a container that runs no server is taken not to be one."""

    idle_s: float  # if it is ready and at rest
    most_s: float


# By the number of signs: the image has a server's program; the volume has a server's data, which nobody serves.
_PATIENCE: Final = (_Patience(3.0, 30.0), _Patience(15.0, 60.0), _Patience(60.0, 600.0))


@dataclass(frozen=True, slots=True)
class Sharer:
    """A container that can write to shared directories."""

    record: Record
    writer: Writer
    claims: Sequence[Claim]
    is_busy: bool = False  # a process is using the CPU or waiting for a disk

    @property
    def held(self) -> list[Claim]:
        return [claim for claim in self.claims if claim.is_certain]


def is_same_service(first: Record, second: Record) -> bool:
    are_daemons = first.owner == second.owner == "master"
    return are_daemons and _INSTANCE_SUFFIX.sub("", first.name) == _INSTANCE_SUFFIX.sub("", second.name)


def find_predecessor(
    starting: Sharer, others: Collection[Sharer], served: Collection[str], now: float
) -> Record | None:
    """Return a container that the starting one has to wait for.

    `others` share a directory with it. `served` names the servers that are known to run there already.
    """
    programs = starting.writer.programs.keys() - served
    stored = {claim.server for claim in starting.claims if not claim.is_certain}.difference(served, [ANY_SERVER])
    patience = _PATIENCE[bool(programs) + bool(stored)]
    undecided = [other for other in others if not other.held]
    siblings = [other for other in undecided if is_same_service(starting.record, other.record)]
    if any(_has_settled(sibling, patience, now) for sibling in siblings):
        patience = _PATIENCE[0]  # the service has not been a server so far
    replicas = [sibling for sibling in siblings if sibling.record.config == starting.record.config]
    if any(_has_settled(replica, patience, now) for replica in replicas):
        return None  # that one has shown what this container will do
    for other in undecided:
        if other in siblings or other.writer.command == starting.writer.command:
            if not _has_settled(other, patience, now):
                return other.record
        elif not programs.isdisjoint(other.writer.programs) and not _has_settled(other, _PATIENCE[0], now):
            return other.record
    return None


def _has_settled(container: Sharer, patience: _Patience, now: float) -> bool:
    record = container.record
    if record.init_start_time is None:  # its image is still being prepared
        return False
    is_ready = record.ready_at is not None or record.owner == "cmd"  # a command has no readiness check
    age_s = now - record.init_start_time / _TICKS_PER_S
    return age_s >= (patience.idle_s if is_ready and not container.is_busy else patience.most_s)
