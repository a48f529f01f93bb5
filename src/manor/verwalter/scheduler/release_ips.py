"""Give each of two releases of a service a virtual IP, on which the ingress repeats a 404 of the other. No I/O.

A service with HTTP routes keeps both addresses between its updates, so the ingress needs no reload.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from manor.model.network.service_map import ReleaseIp, Service
from manor.model.reports import Instance

SIDES: Final = ("a", "b")

_Reports = Mapping[str, Mapping[str, Instance] | None]  # the instances of each living node, if it has reported


def assign_releases(service: Service, numbers: Sequence[int], reports: _Reports) -> tuple[ReleaseIp, ...]:
    """Return the virtual IPs with these numbers. They are free unless the service has instances of two entries."""
    backends = service.backends.values()
    entries = sorted({entry for backend in backends for entry in (*backend.entries, *backend.draining)})
    if len(entries) != len(numbers):
        return tuple(ReleaseIp(number=number) for number in numbers)
    return tuple(
        ReleaseIp(number=number, entry=entry, addresses=tuple(sorted(_serving_addresses(service, entry, reports))))
        for number, entry in zip(numbers, entries, strict=True)
    )


def _serving_addresses(service: Service, entry: str, reports: _Reports) -> Iterator[str]:
    """Yield those of the backends' addresses whose instances are the entry's, and have not drained."""
    for host, backend in service.backends.items():
        for name, instance in (reports.get(host) or {}).items():
            is_own = name.rpartition(".")[0] == f"{service.sandbox}/{entry}"
            address = instance.overlay_address
            if is_own and not instance.drained and address in (*backend.ready_addresses, *backend.draining_addresses):
                yield address
