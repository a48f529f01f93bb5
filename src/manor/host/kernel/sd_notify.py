"""Readiness and watchdog notifications to systemd. Source: sd_notify(3), sd_watchdog_enabled(3)."""

from __future__ import annotations

import contextlib
import os
import socket
from typing import Final

NOTIFY_WITHIN_S: Final = 1.0


def notify(message: str = "", *more: str) -> None:
    """Send assignments such as `READY=1` to NOTIFY_SOCKET, if it is set."""
    address = os.environ.get("NOTIFY_SOCKET")
    if not address:
        return
    name = "\0" + address[1:] if address.startswith("@") else address
    # A service manager that is gone or not reading must not stop the daemon.
    with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        sender.settimeout(NOTIFY_WITHIN_S)
        sender.sendto("\n".join((message, *more)).encode(), name)


def watchdog_interval_s() -> float | None:
    """How often to send `WATCHDOG=1`: half the timeout, or None if the watchdog is off."""
    microseconds = os.environ.get("WATCHDOG_USEC", "")
    if not microseconds.isdecimal() or int(microseconds) == 0:
        return None
    if os.environ.get("WATCHDOG_PID", str(os.getpid())) != str(os.getpid()):
        return None
    return int(microseconds) / 2_000_000
