"""The master's signals. They are blocked in every thread for the life of the process, and read from a descriptor.

A signal that arrives after the event loop has stopped reading stays pending for the re-executed master.

Handlers would have to be removed before the re-execution, and a signal could be lost in between.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Iterable

from manor.host.kernel.signalfd import open_signalfd, read_signal


class SignalReader:
    """Calls `handle` in the event loop for each of these signals."""

    def __init__(self, numbers: Iterable[int], handle: Callable[[], None]) -> None:
        self._fd = open_signalfd(numbers)
        self._handle = handle
        self._is_reading = False

    def resume(self) -> None:
        if not self._is_reading and self._fd >= 0:
            asyncio.get_running_loop().add_reader(self._fd, self._read)
            self._is_reading = True

    def pause(self) -> None:
        """Leave signals pending."""
        if self._is_reading:
            asyncio.get_running_loop().remove_reader(self._fd)
            self._is_reading = False

    def close(self) -> None:
        self.pause()
        os.close(self._fd)
        self._fd = -1

    def _read(self) -> None:
        if read_signal(self._fd) is not None:
            self._handle()
