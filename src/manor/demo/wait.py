"""Poll for a condition with a deadline."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TypeVar

from manor.config.errors import ManorError

POLL_S = 0.1
T = TypeVar("T")


class WaitTimeout(ManorError):
    """The deadline passed."""


def wait_until(what: str, condition: Callable[[], T | bool | None], *, within_s: float) -> tuple[T, float]:
    """Poll until the condition returns a result.

    None, False, an empty collection and expected errors mean not yet. Zero and an empty string are results.

    Returns:
        the condition's result, and the seconds it took.
    """
    began = time.monotonic()
    last = "nothing"
    while True:
        try:
            result = condition()
        except (ManorError, OSError, ValueError, KeyError) as error:
            result, last = None, str(error) or type(error).__name__
        took_s = time.monotonic() - began
        is_empty = isinstance(result, list | tuple | set | frozenset | dict) and not result
        if result is not None and result is not False and not is_empty:
            return result, took_s  # type: ignore[return-value]
        if took_s > within_s:
            raise WaitTimeout(f"{what}: not within {within_s:.0f} s; last error: {last}")
        time.sleep(POLL_S)
