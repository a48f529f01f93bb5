"""Run a program in a running container through its manor-init, for `exec` probes and `lithos_cmd --in`."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import signal
import socket
import struct
import sys
import termios
import tty
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from manor.host.container.accounts import Account
from manor.lithos.instance.secret_arguments import reveal_arguments

MAIN_ENVIRON: Final = "MANOR_MAIN_ENVIRON=1"  # see requested_environment() in init.c
EXEC_OPTIONS: Final = "restart this container to use exec options"  # see execute_request() in init.c
ANSWER_BYTES_MAX: Final = 32
PACKET_BYTES_MAX: Final = 60_000  # just below manor-init's limit
BLOCK_BYTES: Final = 65_536
_TIOCSPTLCK: Final = 0x4004_5431  # asm-generic/ioctls.h
_TIOCGPTPEER: Final = 0x5441


def allow_reopening(stdio: Sequence[int]) -> None:
    """Let any user in a container open these streams again, as /dev/stdout for example, if they are unnamed pipes."""
    for fd in stdio:
        with contextlib.suppress(OSError):  # it is closed, or another user's
            if os.readlink(f"/proc/self/fd/{fd}").startswith("pipe:"):
                os.fchmod(fd, 0o666)


def with_exec_options(
    command: Sequence[str], workdir: str, account: Account | None, variables: Sequence[str], *, keeps_home: bool
) -> list[str]:
    """Return the words that make manor-init run a command in another directory, as another user or with more variables.

    That user gets its home directory as HOME, unless the container sets HOME itself and so `keeps_home`.
    """
    ids = ""
    if account is not None:
        ids = ":".join(map(str, (account.uid, account.gid, *account.groups)))
        if not keeps_home:
            variables = [f"HOME={account.home}", *variables]
    return [EXEC_OPTIONS, workdir, ids, *variables, "--", *command]


def request_exec(files: Path, command: Sequence[str], variables: Sequence[str], stdio: Sequence[int]) -> socket.socket:
    """Send an exec request. The returned connection receives the exit status; closing it kills the program.

    `files` is the container's runtime directory. Raises OSError, or BlockingIOError if the backlog is full.
    """
    command = reveal_arguments(files, command)
    allow_reopening(stdio)
    connection = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK)
    directory = os.open(files, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        connection.connect(f"/proc/self/fd/{directory}/control")
        request = b"".join(os.fsencode(word) + b"\0" for word in (str(len(command)), *command, *variables))
        if len(request) <= PACKET_BYTES_MAX:
            socket.send_fds(connection, [request], list(stdio))
        else:
            with open(os.memfd_create("request"), "wb") as file:
                file.write(request)
                file.flush()
                socket.send_fds(connection, [b"\0"], [*stdio, file.fileno()])
    except OSError:
        connection.close()
        raise
    finally:
        os.close(directory)
    return connection


# --- with a terminal --------------------------------------------------------------------------------------------------


def run_inside(files: Path, init_pid: int, owner: int, command: Sequence[str], variables: Sequence[str]) -> int:
    """Run a program in the foreground and return its exit status, 128+N for signal N.

    `owner` is the host uid of the main process.
    """
    if not all(os.isatty(fd) for fd in (0, 1)):
        with request_exec(files, command, variables, (0, 1, 2)) as connection:
            return asyncio.run(_wait(connection, lambda: None))
    master, slave = _terminal_inside(init_pid, owner)
    before = termios.tcgetattr(0)
    try:
        _copy_size(master)
        with request_exec(files, command, variables, (slave, slave, slave)) as connection:
            os.close(slave)
            tty.setraw(0, termios.TCSADRAIN)  # keep type-ahead for the program
            status = asyncio.run(_wait(connection, lambda: _relay(master)))
        _write_rest(master)
        return status
    finally:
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


async def _wait(connection: socket.socket, begin: Callable[[], None]) -> int:
    begin()
    answer = await asyncio.get_running_loop().sock_recv(connection, ANSWER_BYTES_MAX)
    if not answer:
        print("\r\nthe container has ended", file=sys.stderr)
        return 128 + signal.SIGKILL
    return int(answer)


def _relay(master: int) -> None:
    """Relay between our terminal and the pty until the event loop stops."""
    loop = asyncio.get_running_loop()

    def copy(source: int, target: int) -> None:
        try:
            block = os.read(source, BLOCK_BYTES)
        except OSError:  # EIO: the other end is closed
            block = b""
        if not block:
            loop.remove_reader(source)
        while block:
            block = block[os.write(target, block) :]

    loop.add_signal_handler(signal.SIGWINCH, _copy_size, master)
    loop.add_reader(0, copy, 0, master)
    loop.add_reader(master, copy, master, 1)


def _write_rest(master: int) -> None:
    """Flush the output that remains in the pty."""
    os.set_blocking(master, False)
    with contextlib.suppress(OSError):
        while block := os.read(master, BLOCK_BYTES):
            os.write(1, block)
