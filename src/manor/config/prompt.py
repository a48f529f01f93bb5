"""Ask the user for a confirmation."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Final

# Each ends some output that redraws itself, which would cover the question and the answer.
BEFORE_QUESTION: Final[list[Callable[[], None]]] = []


def is_attended() -> bool:
    """Return whether somebody can be asked. Some CI systems give a job a terminal that nobody watches."""
    return os.isatty(0) and os.isatty(1) and os.environ.get("CI", "").lower() in ("", "0", "false")


def is_confirmed(show: Callable[[str], None], *, question: str = "Continue?", to_type: str | None = None) -> bool:
    """Show a question and read the answer, which must be `to_type` if that is given. Raises EOFError."""
    for make_way in list(BEFORE_QUESTION):
        make_way()
    show(f"Type `{to_type}` to continue:" if to_type else f"{question} [y/N]")
    answer = input().strip().lower()
    return answer == to_type.lower() if to_type else answer in ("y", "yes")
