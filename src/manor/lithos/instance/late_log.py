"""Give a running container the log that could not be opened at its start, because the disk was full or read-only.

In place of the log, manor-init gets a datagram socket, and drops output until a descriptor arrives on it. The socket's
file tells any later master that the container is still waiting.
"""

from __future__ import annotations

import os
import socket
from pathlib import Path
from typing import Final

from manor.host.kernel.files import closing_fd
from manor.host.lithos_files.sandbox import SandboxConfig
from manor.lithos.instance.log_rotation import open_log, write_line

SOCKET: Final = "late-log"


def open_placeholder(files: Path) -> int:
    """Bind the socket in a container's private directory. Raises OSError."""
    with (
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as placeholder,
        closing_fd(os.open(files, os.O_PATH)) as directory,
    ):
        placeholder.bind(f"/proc/self/fd/{directory}/{SOCKET}")  # socket paths are limited to 107 bytes
        return placeholder.detach()


def awaits_log(files: Path) -> bool:
    return os.path.exists(f"{files}/{SOCKET}")


def hand_over_log(files: Path, log: str, name: str, limits: SandboxConfig) -> None:
    """Open the log and send it to manor-init. Raises OSError."""
    with (
        closing_fd(os.open(files, os.O_PATH)) as directory,
        closing_fd(open_log(log, name, limits)) as fd,
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sender,
    ):
        sender.connect(f"/proc/self/fd/{directory}/{SOCKET}")
        write_line(log, name, f'Earlier output of "{name}" is missing: the log could not be opened', fd)
        socket.send_fds(sender, [b"\0"], [fd])
        os.unlink(SOCKET, dir_fd=directory)
