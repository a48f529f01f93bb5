"""Mark the services that are paused in the service map, so that nodes hold their connections. No I/O.

One rule covers updates, restarts, rollbacks and volume commands: a service is paused when the schedule takes away its
last ready instance although it still wants one. A crash takes nothing out of the schedule, and a stop wants nothing.

The pause lasts until a successor is ready, and in an update until it has stayed up. If that one crashes, connections
keep waiting for the rollback. `model/network/pause_state.py` has the states.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from manor.lithos import process_config as lithos
from manor.model.network.pause_state import PauseState, pause_state
from manor.model.reports import Instance

Reports = Mapping[str, Mapping[str, Instance] | None]  # living node -> its instances, if it has reported

_RENEW_AFTER_MS: Final = 20_000  # nodes take STOPPING as a lease, so that it ends without a leader


def with_pause(
    service: lithos.Service,
    previous: lithos.Service | None,
    allowed: lithos.Pause | None,
    reports: Reports,
    now: int,
    *,
    awaits_availability: bool = False,
) -> lithos.Service:
    """Return the service with the pause that begins or continues.

    Args:
        allowed: the role's settings for one.
        awaits_availability: an update replaces the service, and no new instance has stayed up yet.
    """
    if allowed is None or previous is None or not previous.backends.keys() <= reports.keys():
        return service
    state, since = _next_state(service, previous, now, awaits_availability=awaits_availability)
    if state in (PauseState.RUNNING, PauseState.FAILED):
        return replace(service, pause_failed=state is PauseState.FAILED)
    pause = replace(allowed, has_stopped=state is PauseState.STARTING, since=since)
    # It would not have been paused unless it listened.
    listens = service.listens or previous.listens or not service.ports
    return replace(service, pause=pause, listens=listens)


def _next_state(
    service: lithos.Service, previous: lithos.Service, now: int, *, awaits_availability: bool
) -> tuple[PauseState, int]:
    """Return the state of the service's pause, and from when its time counts."""
    before = pause_state(previous)
    is_ready = _is_ready(service)
    waiting = PauseState.STOPPING if _is_draining(service) else PauseState.STARTING
    if is_ready and (not awaits_availability or previous.pause is None):
        return PauseState.RUNNING, now
    if not is_ready and _begins_pause(service, previous, awaits_availability=awaits_availability):
        return waiting, now
    if previous.pause is None:
        return before, now
    if waiting is not before:
        return waiting, now
    elapsed_ms = now - previous.pause.since
    if before is PauseState.STOPPING and elapsed_ms >= _RENEW_AFTER_MS:
        return before, now
    if before is PauseState.STARTING and elapsed_ms > previous.pause.max_wait_s * 1000:
        return (PauseState.RUNNING if is_ready else PauseState.FAILED), now
    return before, previous.pause.since


def _begins_pause(service: lithos.Service, previous: lithos.Service, *, awaits_availability: bool) -> bool:
    """Return whether a pause begins, or begins again, for a service without a ready instance."""
    if pause_state(previous) is not PauseState.RUNNING and _entries(service) - _entries(previous):
        return True
    is_planned = _is_withdrawn(service, previous) or (awaits_availability and _is_ready(previous))
    return is_planned and bool(previous.ports or previous.listens)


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
