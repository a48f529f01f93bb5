"""Receive signals through a descriptor, see signalfd(2).

The signals stay blocked, so one that is not read stays pending, even across exec. Nothing is ever lost to a handler.
"""

from __future__ import annotations

import ctypes
import os
import struct
from collections.abc import Iterable
from typing import Final

from manor.host.kernel.syscalls import check, libc

SIGSET_BYTES: Final = 128  # the C library's sigset_t
SIGINFO_BYTES: Final = 128  # struct signalfd_siginfo, which begins with the signal's number


def open_signalfd(numbers: Iterable[int]) -> int:
    """Return a non-blocking descriptor for signals, which every thread must have blocked."""
    mask = ctypes.create_string_buffer(SIGSET_BYTES)
    for number in numbers:
        check(libc.sigaddset(mask, int(number)))
    return check(libc.signalfd(-1, mask, os.O_NONBLOCK | os.O_CLOEXEC))


def read_signal(fd: int) -> int | None:
    """Take one pending signal, if there is one."""
    try:
        return int(struct.unpack_from("I", os.read(fd, SIGINFO_BYTES))[0])
    except BlockingIOError:
        return None
