"""Process file descriptors, which unlike PIDs are never reused.

A pidfd becomes readable when its process exits. Only the parent can collect the exit status.
"""

from __future__ import annotations

import os
import select
import signal

from manor.host.kernel import syscalls


def open_pidfd(pid: int) -> int:
    """A close-on-exec descriptor of a living process or one not yet reaped; ProcessLookupError when there is none."""
    return os.pidfd_open(pid)


def send_signal(pidfd: int, number: int) -> None:
    """Signal exactly this process; ProcessLookupError once it has been reaped."""
    signal.pidfd_send_signal(pidfd, number)


def get_fd(pidfd: int, fd: int) -> int:
    """A close-on-exec duplicate of another process's descriptor. Needs the right to trace that process."""
    return syscalls.syscall(syscalls.PIDFD_GETFD, pidfd, fd, 0)


def wait_readable(pidfd: int, timeout_s: float | None = None) -> bool:
    """Wait for the process to exit. Return False on timeout."""
    poll = select.poll()
    poll.register(pidfd, select.POLLIN)
    return bool(poll.poll(None if timeout_s is None else max(0, round(timeout_s * 1000))))


def reap(pidfd: int) -> int | None:
    """Collect our own child: its wait status, None while it lives; ChildProcessError when it is not our child."""
    result = os.waitid(os.P_PIDFD, pidfd, os.WEXITED | os.WNOHANG)
    if result is None:
        return None
    if result.si_code == os.CLD_EXITED:
        return result.si_status << 8
    return result.si_status | (0x80 if result.si_code == os.CLD_DUMPED else 0)
