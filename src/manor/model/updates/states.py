"""What an update has come to. The state is derived from stored fields, which leaders of all versions read."""

from __future__ import annotations

from enum import Enum, auto

from manor.model.responses import Phase
from manor.model.role_state import Update, UpdateFault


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
    if (fault := update.fault) is None:
        return UpdateState.STARTING
    if fault.kept_because is None:
        return UpdateState.DECIDING
    if fault.awaits_data:
        return UpdateState.WAITING
    return UpdateState.KEPT if fault.given_up is None else UpdateState.GIVEN_UP


def is_replaceable(update: Update) -> bool:
    """Return whether a later release may take the update's place."""
    return state_of(update) in (UpdateState.KEPT, UpdateState.GIVEN_UP)


def enter_state(update: Update, state: UpdateState, subject: str, reason: str | None = None, fault: str = "") -> None:
    """Store one of the four states of an update with a fault. `reason` says why it is not rolled back."""
    update.fault = UpdateFault(
        subject=subject,
        kept_because=reason,
        awaits_data=state in (UpdateState.DECIDING, UpdateState.WAITING),
        given_up=fault if state is UpdateState.GIVEN_UP else None,
        is_overdue=update.fault is not None and update.fault.is_overdue,
    )


def kept_because(update: Update) -> str | None:
    """Return why an update is not rolled back in spite of a fault, once that has been decided."""
    return None if update.fault is None else update.fault.kept_because


def clear_fault(update: Update) -> None:
    """Return to STARTING, as far as these fields go."""
    update.fault = update.awaited_observation = None
