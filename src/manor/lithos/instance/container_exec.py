"""Run a program in a running container through its manor-init, for `exec` probes and `lithos_cmd --in`."""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from manor.host.container.accounts import Account
from manor.lithos.instance.secret_arguments import reveal_arguments

MAIN_ENVIRON: Final = "MANOR_MAIN_ENVIRON=1"  # see requested_environment() in init.c
EXEC_OPTIONS: Final = "restart this container to use exec options"  # see execute_request() in init.c
ANSWER_BYTES_MAX: Final = 32
PACKET_BYTES_MAX: Final = 60_000  # just below manor-init's limit
BLOCK_BYTES: Final = 65_536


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
