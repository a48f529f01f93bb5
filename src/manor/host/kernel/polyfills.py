"""Add the memfd and pidfd functions to a Python that was built against old system headers, such as conda's."""

from __future__ import annotations

import os
import signal
import sys
from typing import Final

from manor.host.kernel.syscalls import check, libc, syscall

PIDFD_SEND_SIGNAL: Final = 424
PIDFD_OPEN: Final = 434
MFD_CLOEXEC: Final = 1
P_PIDFD: Final = 3


def memfd_create(name: str, flags: int = MFD_CLOEXEC) -> int:
    return check(libc.memfd_create(os.fsencode(name), flags))


def pidfd_open(pid: int, flags: int = 0) -> int:
    return syscall(PIDFD_OPEN, pid, flags)


def pidfd_send_signal(pidfd: int, number: int, siginfo: None = None, flags: int = 0) -> None:
    syscall(PIDFD_SEND_SIGNAL, pidfd, number, siginfo, flags)


def install() -> None:
    """Define those that the standard library lacks."""
    for name in ("memfd_create", "pidfd_open", "MFD_CLOEXEC", "P_PIDFD"):
        vars(os).setdefault(name, globals()[name])
    for module in (signal, sys.modules["_signal"]):
        vars(module).setdefault("pidfd_send_signal", pidfd_send_signal)
