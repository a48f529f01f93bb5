"""The states of a service's pause. The leader makes the transitions, and every node acts on the state.

    RUNNING ──last ready instance withdrawn──▶ STOPPING ◀──────┐
       ▲                                          │ exited     │ successor withdrawn
       ├────────────successor is up────────── STARTING ────────┘
       │                                          │ `max-wait`
       └────────────an instance is ready─────── FAILED ──another successor──▶ STOPPING or STARTING

A connection has no timer of its own. It waits in STOPPING and STARTING, and only STARTING has a time limit.
"""

from __future__ import annotations

from enum import Enum, auto

from manor.model.network.service_map import Service


class PauseState(Enum):
    """What happens to a new connection that no instance accepts."""

    RUNNING = auto()  # it is refused
    STOPPING = auto()  # it waits, for as long as the old instances take to exit
    STARTING = auto()  # it waits, until the successor has had `max_wait_s`
    FAILED = auto()  # it is refused, because no successor became ready in time


def pause_state(service: Service) -> PauseState:
    """Return the state, from the fields in which nodes of every release exchange it."""
    if service.pause is None:
        return PauseState.FAILED if service.pause_failed else PauseState.RUNNING
    return PauseState.STARTING if service.pause.has_stopped else PauseState.STOPPING
