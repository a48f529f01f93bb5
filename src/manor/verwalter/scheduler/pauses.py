"""Mark the services that are paused in the service map, so that nodes hold their connections. No I/O.

One rule covers updates, restarts, rollbacks and volume commands: a service is paused when the schedule takes away its
last ready instance although it still wants one. A crash takes nothing out of the schedule, and a stop wants nothing.
If the successor fails, so does the pause. It begins again when a rollback or another release schedules the next one.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, Final

from msgspec.structs import replace

from manor.lithos import process_config as lithos

_FAILED_STATES: Final = ("failed", "broken", "unhealthy", "completed")

Reports = Mapping[str, Mapping[str, Any] | None]  # living node -> its instances, if it has reported


def with_pause(
    service: lithos.Service, previous: lithos.Service | None, allowed: lithos.Pause | None, reports: Reports, now: int
) -> lithos.Service:
    """Return the service with the pause that begins or continues. `allowed` has the role's settings for one."""
    if allowed is None or previous is None or _is_ready(service):
        return service
    if not previous.backends.keys() <= reports.keys():
        return service
    unpaused = replace(service, pause_failed=previous.pause_failed or previous.pause is not None)
    if any(map(_has_failed, _successors(service, reports))):
        return unpaused
    listens = service.listens or previous.listens
    is_draining = any(backend.draining for backend in service.backends.values())
    pause = previous.pause
    if pause is None:
        if previous.pause_failed and _entries(service) - _entries(previous):
            listens = listens or not service.ports  # or it would not have been paused
        elif not _is_withdrawn(service, previous) or not (previous.ports or previous.listens):
            return unpaused
        pause = replace(allowed, since=now)
    if not pause.has_stopped and not is_draining:
        pause = replace(pause, since=now, has_stopped=True)
    if pause.has_stopped and now - pause.since > pause.max_wait_s * 1000:
        return unpaused
    return replace(service, pause=pause, listens=listens)


def _entries(service: lithos.Service) -> set[str]:
    return {entry for backend in service.backends.values() for entry in backend.entries}


def _is_ready(service: lithos.Service) -> bool:
    return any(backend.ready for backend in service.backends.values())


def _is_withdrawn(service: lithos.Service, previous: lithos.Service) -> bool:
    """Return whether an entry has just been removed from a node on which the service was ready."""
    return any(
        backend.ready and not service.backends[host].draining.keys().isdisjoint(backend.entries)
        for host, backend in previous.backends.items()
        if host in service.backends
    )


def _successors(service: lithos.Service, reports: Reports) -> Iterator[Mapping[str, Any]]:
    for host, backend in service.backends.items():
        instances = reports.get(host) or {}
        for entry in backend.entries:
            yield instances.get(f"{service.sandbox}/{entry}.0", {})


def _has_failed(instance: Mapping[str, Any]) -> bool:
    if instance.get("state") == "stopping":  # the predecessor, under the same name
        return False
    if instance.get("failed_starts"):  # it has not crashed, and is about to be rolled back
        return False
    return instance.get("state") in _FAILED_STATES or bool(instance.get("restarts"))
