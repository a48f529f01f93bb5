"""Mark the services that are paused in the service map, so that nodes hold their connections. No I/O.

One rule covers updates, restarts, rollbacks and volume commands: a service is paused when the schedule takes away its
last ready instance although it still wants one. A crash takes nothing out of the schedule, and a stop wants nothing.

The pause lasts until a successor is ready, and in an update until it has stayed up. If that one crashes, connections
keep waiting for the rollback. Each successor gets `max_wait_s` anew.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from msgspec.structs import replace

from manor.lithos import process_config as lithos

Reports = Mapping[str, Mapping[str, Any] | None]  # living node -> its instances, if it has reported


def with_pause(
    service: lithos.Service,
    previous: lithos.Service | None,
    allowed: lithos.Pause | None,
    reports: Reports,
    now: int,
    *,
    is_on_trial: bool = False,
) -> lithos.Service:
    """Return the service with the pause that begins or continues.

    Args:
        allowed: the role's settings for one.
        is_on_trial: an update replaces the service, and no new instance has stayed up yet.
    """
    if allowed is None or previous is None or not previous.backends.keys() <= reports.keys():
        return service
    is_ready = _is_ready(service)
    if is_ready and not is_on_trial:
        return service
    pause = previous.pause
    if not is_ready and _begins_pause(service, previous, is_on_trial=is_on_trial):
        pause = replace(allowed, since=now)
    if pause is not None and not pause.has_stopped and not _is_draining(service):
        pause = replace(pause, since=now, has_stopped=True)
    if pause is None or (pause.has_stopped and now - pause.since > pause.max_wait_s * 1000):
        return replace(service, pause_failed=not is_ready and _was_paused(previous))
    listens = service.listens or previous.listens or not service.ports  # or it would not have been paused
    return replace(service, pause=pause, listens=listens)


def _begins_pause(service: lithos.Service, previous: lithos.Service, *, is_on_trial: bool) -> bool:
    """Return whether a pause begins, or begins again, for a service without a ready instance."""
    if _was_paused(previous) and _entries(service) - _entries(previous):
        return True
    is_planned = _is_withdrawn(service, previous) or (is_on_trial and _is_ready(previous))
    return is_planned and bool(previous.ports or previous.listens)


def _was_paused(previous: lithos.Service) -> bool:
    return previous.pause is not None or previous.pause_failed


def _is_draining(service: lithos.Service) -> bool:
    return any(backend.draining for backend in service.backends.values())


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
