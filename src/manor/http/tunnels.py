"""Connections through `ssh -W`. Opening one costs a process and a round trip, so those that were just used are kept."""

from __future__ import annotations

import atexit
import contextlib
import os
import socket
import subprocess
import threading
import time
from collections.abc import Iterator
from functools import lru_cache
from typing import IO, Final

from manor.config.programs import require_programs

SSH_ENDS_WITHIN_S: Final = 2.0
IDLE_S_MAX: Final = 2.0  # a node may have lost power unnoticed

_idle: list[_Tunnel] = []
_idle_lock = threading.Lock()


class _Tunnel:
    def __init__(self, command: tuple[str, ...], prefix: str) -> None:
        require_programs(command[0])
        self.command, self.used_at = command, time.monotonic()
        self.socket, theirs = socket.socketpair()
        with theirs:
            self._ssh = subprocess.Popen(command, stdin=theirs.fileno(), stdout=theirs.fileno(), stderr=subprocess.PIPE)
        self._relay = threading.Thread(target=_print_errors, args=(self._ssh.stderr, prefix), daemon=True)
        self._relay.start()

    def is_usable(self) -> bool:
        """Whether it was used recently, and neither side has closed it or sent anything since."""
        try:
            self.socket.setblocking(False)
            self.socket.recv(1)
        except OSError as error:
            return isinstance(error, BlockingIOError) and time.monotonic() - self.used_at < IDLE_S_MAX
        return False

    def close(self) -> None:
        """Let ssh say what went wrong."""
        self.socket.close()
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._ssh.wait(SSH_ENDS_WITHIN_S)
        self.discard()
        if self._ssh.returncode != 0:
            self._relay.join(1.0)  # a shared connection in the background may keep the pipe open

    def discard(self) -> None:
        self.socket.close()
        self._ssh.kill()
        self._ssh.wait()


@contextlib.contextmanager
def tunnel(command: tuple[str, ...], prefix: str = "") -> Iterator[socket.socket]:
    """Yield a socket connected to the command. It is used again, unless the block raises or closes it.

    `prefix` starts each line of its standard error, because many of ssh's messages name neither host nor port.
    """
    taken = _take_idle(command) or _Tunnel(command, prefix)
    try:
        yield taken.socket
    except BaseException:
        taken.close()
        raise
    taken.used_at = time.monotonic()
    with _idle_lock:
        _idle.append(taken)


def _take_idle(command: tuple[str, ...]) -> _Tunnel | None:
    with _idle_lock:
        for stale in [kept for kept in _idle if not kept.is_usable()]:
            _idle.remove(stale)
            stale.discard()
        if found := next((kept for kept in reversed(_idle) if kept.command == command), None):
            _idle.remove(found)
        return found


@atexit.register
def _discard_idle() -> None:
    while _idle:
        _idle.pop().discard()


def _print_errors(pipe: IO[bytes], prefix: str) -> None:
    """Pass ssh's messages on, each once: a request is retried many times while a node restarts."""
    with pipe:
        for line in pipe:
            _print_once(os.fsencode(prefix) + line)


@lru_cache(maxsize=256)
def _print_once(line: bytes) -> None:
    with contextlib.suppress(OSError):
        os.write(2, line)
