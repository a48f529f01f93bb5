"""Run a program in a running container on this process's streams, or on a terminal that is relayed to ours."""

from __future__ import annotations

import contextlib
import fcntl
import os
import select
import signal
import socket
import struct
import sys
import termios
import tty
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from manor.host.kernel.files import write_all
from manor.lithos.instance.container_exec import ANSWER_BYTES_MAX, BLOCK_BYTES, request_exec

_TIOCSPTLCK: Final = 0x4004_5431  # asm-generic/ioctls.h
_TIOCGPTPEER: Final = 0x5441


def run_inside(files: Path, init_pid: int, owner: int, command: Sequence[str], variables: Sequence[str]) -> int:
    """Run a program in the foreground and return its exit status, 128+N for signal N.

    `owner` is the host uid of the main process.
    """
    if not all(os.isatty(fd) for fd in (0, 1)):
        with request_exec(files, command, variables, (0, 1, 2)) as connection:
            return _wait(connection, {})
    master, slave = _terminal_inside(init_pid, owner)
    before = termios.tcgetattr(0)
    earlier_handler = signal.signal(signal.SIGWINCH, lambda *_: _copy_size(master))
    try:
        _copy_size(master)
        with request_exec(files, command, variables, (slave, slave, slave)) as connection:
            os.close(slave)
            tty.setraw(0, termios.TCSADRAIN)  # keep type-ahead for the program
            status = _wait(connection, {0: master, master: 1})
        _write_rest(master)
        return status
    finally:
        signal.signal(signal.SIGWINCH, earlier_handler)
        termios.tcsetattr(0, termios.TCSADRAIN, before)
        os.close(master)


def _terminal_inside(init_pid: int, owner: int) -> tuple[int, int]:
    """Open a pty in the container's own /dev/pts, so that `tty` finds it. Returns (master, slave)."""
    master = os.open(f"/proc/{init_pid}/root/dev/pts/ptmx", os.O_RDWR | os.O_NOCTTY | os.O_CLOEXEC)
    fcntl.ioctl(master, _TIOCSPTLCK, struct.pack("i", 0))
    slave = fcntl.ioctl(master, _TIOCGPTPEER, os.O_RDWR | os.O_NOCTTY | os.O_CLOEXEC)
    os.fchown(slave, owner, -1)
    return master, slave


def _copy_size(master: int) -> None:
    fcntl.ioctl(master, termios.TIOCSWINSZ, fcntl.ioctl(0, termios.TIOCGWINSZ, b"\0" * 8))


def _wait(connection: socket.socket, relayed: Mapping[int, int]) -> int:
    """Return the program's exit status. Until then, copy from each key of `relayed` to its value."""
    sources = set(relayed)
    while connection.fileno() not in (ready := select.select([connection.fileno(), *sources], [], [])[0]):
        for source in ready:
            try:
                block = os.read(source, BLOCK_BYTES)
            except OSError:  # EIO: the other end is closed
                block = b""
            if not block:
                sources.remove(source)
            write_all(relayed[source], block)
    answer = connection.recv(ANSWER_BYTES_MAX)
    if not answer:
        print("\r\nthe container has ended", file=sys.stderr)
        return 128 + signal.SIGKILL
    return int(answer)


def _write_rest(master: int) -> None:
    """Flush the output that remains in the pty."""
    os.set_blocking(master, False)
    with contextlib.suppress(OSError):
        while block := os.read(master, BLOCK_BYTES):
            write_all(1, block)
