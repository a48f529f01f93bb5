"""What an update has come to. The state is derived from stored fields, which leaders of all versions read."""

from __future__ import annotations

from enum import Enum, auto

from manor.model.responses import Phase
from manor.model.role_state import Update


class UpdateState(Enum):
    # Nothing speaks against it. Next: any other.
    STARTING = auto()

    # It has a fault, and the nodes are observing the data. Next: any other.
    DECIDING = auto()

    # It has a fault, but a migration may be under way. No fix may replace it. Next: any other.
    WAITING = auto()

    # It has a fault, and stays because of the data. A fix may replace it. Next: any other.
    KEPT = auto()

    # Likewise, and commands wait for it no longer. It still goes on if it becomes ready.
    GIVEN_UP = auto()

    # Next: STARTING or REVERTING, as an operator or `pause-limit` says.
    PAUSED = auto()

    # Next: the end, on the old version.
    REVERTING = auto()


def state_of(update: Update) -> UpdateState:
    if update.phase is Phase.REVERTING:
        return UpdateState.REVERTING
    if update.is_paused:
        return UpdateState.PAUSED
    if update.unready is None:
        return UpdateState.STARTING
    if update.kept_because is None:
        return UpdateState.DECIDING
    if update.awaits_data:
        return UpdateState.WAITING
    return UpdateState.KEPT if update.given_up is None else UpdateState.GIVEN_UP


def is_replaceable(update: Update) -> bool:
    """Return whether a later release may take the update's place."""
    return state_of(update) in (UpdateState.KEPT, UpdateState.GIVEN_UP)


def enter_state(update: Update, state: UpdateState, subject: str, reason: str | None = None, fault: str = "") -> None:
    """Store one of the four states of an update with a fault. `reason` says why it is not rolled back."""
    update.unready = subject
    update.kept_because = reason
    update.awaits_data = state in (UpdateState.DECIDING, UpdateState.WAITING)
    update.given_up = fault if state is UpdateState.GIVEN_UP else None


def clear_fault(update: Update) -> None:
    """Return to STARTING, as far as these fields go."""
    update.unready = update.kept_because = update.given_up = update.awaited_observation = None
    update.awaits_data = update.is_overdue = False
