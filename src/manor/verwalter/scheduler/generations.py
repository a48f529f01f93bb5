"""Number the service maps, so that a retiring instance learns when no node uses it any more. No I/O.

A client likewise learns when every node routes to a service that was down, and when it has isolated a quiet copy.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence, Set

from manor.lithos import process_config as lithos
from manor.model.round_input import InputNode


def number_map(
    services: Mapping[str, lithos.Service],
    parents: Sequence[lithos.ServiceMap],
    nodes: Mapping[str, InputNode],
    quiet: Set[str] = frozenset(),
) -> tuple[int, int]:
    """Return the new map's generation, and the oldest that a living node has applied."""
    living = [node for node in nodes.values() if node.state != "dead"]
    applied = [node.report.routes_generation if node.report else 0 for node in living]
    generation = max((parent.generation for parent in parents), default=0)
    pairs = ((before, services.get(name)) for parent in parents for name, before in parent.services.items())
    is_changed = any(_affects_draining(before, after) or _has_come_up(before, after) for before, after in pairs)
    is_changed |= any(parent.quiet.keys() != quiet for parent in parents) if parents else bool(quiet)
    if is_changed or max(applied, default=0) > generation:  # the latter comes from another side of a partition
        generation = max([generation, *applied]) + 1
    return generation, min(applied, default=0)


def _has_come_up(before: lithos.Service, after: lithos.Service | None) -> bool:
    if after is None or any(backend.ready for backend in before.backends.values()):
        return False
    return any(backend.ready for backend in after.backends.values())


def _affects_draining(before: lithos.Service, after: lithos.Service | None) -> bool:
    """Return whether a service's change takes traffic away from an instance.

    Other changes keep the generation, because each new one costs a report from every node.
    """
    if after is None:
        return True
    if before.backends == after.backends:
        return False
    for host, old in before.backends.items():
        new = after.backends.get(host, lithos.Backend())
        if new.draining or new.ready < old.ready:
            return True
        if {*old.entries, *old.ready_addresses} - {*new.entries, *new.ready_addresses}:
            return True
    return False
