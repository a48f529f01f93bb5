"""Run blocking calls, which may hang on a broken filesystem, in detached threads."""

from __future__ import annotations

import _thread
import asyncio
import contextlib
import signal
from collections.abc import Callable
from typing import Final, TypeVar

T = TypeVar("T")

_ALL_SIGNALS: Final = signal.valid_signals()


def in_thread(work: Callable[[], T]) -> asyncio.Future[T]:
    """Run `work` in a new thread. A hung thread does not keep the process from exiting."""
    loop = asyncio.get_running_loop()
    future: asyncio.Future[T] = loop.create_future()

    def settle(result: T | None, error: BaseException | None) -> None:
        if future.cancelled():
            return
        if error is None:
            future.set_result(result)  # type: ignore[arg-type]
        else:
            future.set_exception(error)

    def run() -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, _ALL_SIGNALS)  # they are for the main thread
        result, error = None, None
        try:
            result = work()
        except BaseException as caught:  # handed to the caller
            error = caught
        with contextlib.suppress(RuntimeError):  # the loop is closed, so the result is not needed
            loop.call_soon_threadsafe(settle, result, error)

    _thread.start_new_thread(run, ())  # `threading` would block until the thread runs
    return future
