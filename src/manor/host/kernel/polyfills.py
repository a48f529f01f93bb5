"""Add the memfd and pidfd functions to a Python that was built against old system headers, such as conda's.

There this module runs at every start of vagga, so `ctypes` is imported only when a function is called.
"""

from __future__ import annotations

import os
import sys

PIDFD_SEND_SIGNAL = 424
PIDFD_OPEN = 434
MFD_CLOEXEC = 1
P_PIDFD = 3


def memfd_create(name: str, flags: int = MFD_CLOEXEC) -> int:
    from manor.host.kernel.syscalls import check, libc

    return check(libc.memfd_create(os.fsencode(name), flags))


def pidfd_open(pid: int, flags: int = 0) -> int:
    from manor.host.kernel.syscalls import syscall

    return syscall(PIDFD_OPEN, pid, flags)


def pidfd_send_signal(pidfd: int, number: int, siginfo: None = None, flags: int = 0) -> None:
    from manor.host.kernel.syscalls import syscall

    syscall(PIDFD_SEND_SIGNAL, pidfd, number, siginfo, flags)


def install() -> None:
    """Define those that the standard library lacks."""
    for name in ("memfd_create", "pidfd_open", "MFD_CLOEXEC", "P_PIDFD"):
        vars(os).setdefault(name, globals()[name])
    # If `signal` is imported later, it takes its functions from `_signal`.
    for name in sys.modules.keys() & {"_signal", "signal"}:
        vars(sys.modules[name]).setdefault("pidfd_send_signal", pidfd_send_signal)
