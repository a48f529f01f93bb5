"""Remember a role's latest actions, so that one that is sent again has no second effect.

A client cannot know whether an action has lasted if the leader changes before it responds. It repeats the action with
the same `request_id`. The receipt is part of the role's state, so it lasts only if the action's effect does.

The cluster's state is merged entry by entry, where a receipt could outlast its effect. So actions on nodes and volumes
have none, and are written to be repeated.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from manor.model.role_state import Receipt, RoleState
from manor.model.schedule import hash_of

RECEIPTS_MAX: Final = 16
_DIGEST_CHARS: Final = 16


def earlier_response(state: RoleState, action: Mapping[str, Any]) -> str | None:
    """Return the message with which this request was accepted before, if it was."""
    request = _digest(action)
    return next((receipt.message for receipt in state.receipts if receipt.request == request), None)


def record_response(state: RoleState, action: Mapping[str, Any], message: str) -> None:
    """Keep a receipt for an action that was applied, if it has a `request_id`."""
    if action.get("request_id") is not None:
        state.receipts = [*state.receipts, Receipt(request=_digest(action), message=message)][-RECEIPTS_MAX:]


def _digest(action: Mapping[str, Any]) -> str:
    """Hash the whole action, so that another one with the same id is not mistaken for it."""
    return hash_of(action)[:_DIGEST_CHARS]
