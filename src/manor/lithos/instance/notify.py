"""Receive sd_notify messages (`READY=1`, `WATCHDOG=1`) from containers, for `notify` health checks.

Each socket is in its own directory, which is mounted into the container, so a new master can replace the socket. Across
a reload the sockets are inherited and no message is lost.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import socket
import struct
from pathlib import Path
from typing import Final

MESSAGE_BYTES_MAX: Final = 4096
DESCRIPTORS_MAX: Final = 253  # of one message, linux/net/scm.h
MESSAGES_AT_ONCE: Final = 64  # a faster sender blocks in the kernel
NOTICES: Final = frozenset({"READY=1", "WATCHDOG=1"})
SOCKET: Final = "socket"

_SIOCUNIXFILE: Final = 0x89E0  # linux/un.h: a descriptor of the file that a socket is bound to


class NotifySockets:
    """Open sockets by container id."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._sockets: dict[str, socket.socket] = {}

    def open(self, container_id: str) -> Path:
        """Bind a new socket, replacing any old one. Returns the directory to mount. Raises OSError."""
        place = self._directory / container_id
        place.mkdir(mode=0o755, exist_ok=True)
        (place / SOCKET).unlink(missing_ok=True)
        receiver = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK)
        directory = os.open(place, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            receiver.bind(f"/proc/self/fd/{directory}/{SOCKET}")  # socket paths are limited to 107 bytes
        except OSError:
            receiver.close()
            raise
        finally:
            os.close(directory)
        (place / SOCKET).chmod(0o666)  # for any user inside
        self._sockets[container_id] = receiver
        return place

    def descriptor(self, container_id: str) -> int | None:
        held = self._sockets.get(container_id)
        return None if held is None else held.fileno()

    def receive_nowait(self, container_id: str) -> list[str]:
        """Return the pending notifications, without duplicates."""
        held = self._sockets.get(container_id)
        return [] if held is None else _received(held)

    def close(self, container_id: str) -> None:
        """Close a container's socket, if it has one. Its directory is removed with the container's other files."""
        held = self._sockets.pop(container_id, None)
        if held is not None:
            _received(held)  # descriptors in unread messages could otherwise block the close
            held.close()

    def let_inherit(self) -> None:
        for held in self._sockets.values():
            held.set_inheritable(True)

    def find_inherited(self) -> None:
        """Pick up the sockets inherited across a re-exec."""
        for name in os.listdir("/proc/self/fd"):
            container_id = self._owner(int(name)) if int(name) > 2 else None
            if container_id is not None:
                held = self._sockets[container_id] = socket.socket(fileno=int(name))
                held.set_inheritable(False)

    def _owner(self, fd: int) -> str | None:
        """Return a socket's container id. Its bound name is a stale /proc/self/fd path, so look up its file."""
        try:
            file = fcntl.ioctl(fd, _SIOCUNIXFILE)
        except OSError:
            return None  # no socket, or one without a file
        try:
            path = Path(os.readlink(f"/proc/self/fd/{file}"))
        finally:
            os.close(file)
        return path.parent.name if path.parent.parent == self._directory.resolve() else None


def _received(held: socket.socket) -> list[str]:
    found: dict[str, None] = {}
    with contextlib.suppress(OSError):  # drained, or closed concurrently
        for _ in range(MESSAGES_AT_ONCE):
            message, fds, _, _ = socket.recv_fds(held, MESSAGE_BYTES_MAX, DESCRIPTORS_MAX, socket.MSG_CMSG_CLOEXEC)
            for fd in fds:
                _close_at_once(fd)
            words = message.decode(errors="replace").split("\n")
            found |= dict.fromkeys(word for word in words if word in NOTICES)
    return list(found)


def _close_at_once(fd: int) -> None:
    """Close a received descriptor, first disabling SO_LINGER, which could block for hours."""
    try:
        sent = socket.socket(fileno=fd)
    except OSError:  # no socket
        os.close(fd)
        return
    with sent, contextlib.suppress(OSError):
        sent.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 0, 0))
