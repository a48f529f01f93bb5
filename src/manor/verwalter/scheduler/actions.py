"""The leader's queue of operator actions.

An action is part of each round's input until a round succeeds, and its callback is called exactly once. Pending actions
are lost with the leadership.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import Enum
from typing import Any, Final

from manor.config.errors import ManorError

PENDING_MAX: Final = 1_000


class TooManyActions(ManorError):
    """The queue of actions is full."""


class Ending(Enum):
    ANSWERED = "answered"
    UNANSWERED = "unanswered"  # a round succeeded without responding to it
    LOST = "lost"  # the leadership ended


@dataclass(frozen=True, slots=True)
class Answer:
    ending: Ending
    value: Any = None


Tell = Callable[[Answer], None]


class PendingActions:
    """The actions of one leadership."""

    def __init__(self) -> None:
        self._pending: dict[int, tuple[Any, Tell]] = {}
        self._last_id = 0

    def register(self, document: Any, now_ms: int, tell: Tell) -> int:
        """Queue an action and return its id: the arrival time, or the next free number. `tell` is called once.

        Raises TooManyActions."""
        if len(self._pending) >= PENDING_MAX:
            raise TooManyActions(
                f"{PENDING_MAX} actions wait for a round that succeeds; look at the scheduler's error first"
            )
        self._last_id = max(self._last_id + 1, now_ms)
        self._pending[self._last_id] = (document, tell)
        return self._last_id

    def documents(self) -> dict[str, Any]:
        """Return the pending actions by id, in the order of arrival."""
        return {str(id): document for id, (document, _) in sorted(self._pending.items())}

    def succeeded(self, given: Mapping[str, Any], answers: Mapping[str, Any]) -> tuple[str, ...]:
        """Complete the actions of a successful round. Return the ids of responses that match no action."""
        for key in given:
            pending = self._pending.pop(int(key), None)
            if pending is not None:
                known = key in answers
                pending[1](Answer(Ending.ANSWERED, answers[key]) if known else Answer(Ending.UNANSWERED))
        return tuple(sorted(answers.keys() - given.keys()))

    def lose_all(self) -> None:
        """Complete all pending actions as lost, because the leadership has ended."""
        pending, self._pending = self._pending, {}
        for _, notify in pending.values():
            notify(Answer(Ending.LOST))
