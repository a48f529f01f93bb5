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
from typing import IO, Any, Final
from weakref import WeakSet

from manor.config.program_errors import last_errors
from manor.config.programs import require_programs

SSH_ENDS_WITHIN_S: Final = 2.0
IDLE_S_MAX: Final = 2.0  # a node may have lost power unnoticed
_MESSAGE_HELD_S: Final = 3.0  # by then, an ssh that does not wait for the user has failed or connected
_CAUSE_LINES: Final = 2  # a banner or a long warning may precede them
_HARMLESS: Final = b"already exists, disabling multiplexing"  # two commands have logged in at the same moment

_open: WeakSet[_Tunnel] = WeakSet()
_idle: list[_Tunnel] = []
_idle_lock = threading.Lock()


class _Socket(socket.socket):
    """Notes when a response has been read through `makefile`, as http.client does."""

    has_received = False

    def recv_into(self, buffer: Any, nbytes: int = 0, flags: int = 0) -> int:
        count = super().recv_into(buffer, nbytes, flags)
        self.has_received |= count > 0
        return count


class _Tunnel:
    def __init__(self, command: tuple[str, ...], prefix: str) -> None:
        require_programs(command[0])
        self.command, self.used_at = command, time.monotonic()
        ours, theirs = socket.socketpair()
        self.socket = _Socket(fileno=ours.detach())
        with theirs:
            self._ssh = subprocess.Popen(command, stdin=theirs.fileno(), stdout=theirs.fileno(), stderr=subprocess.PIPE)
        _open.add(self)
        self._last_output = b""
        self._relay = threading.Thread(target=self._relay_messages, args=(self._ssh.stderr, prefix), daemon=True)
        self._relay.start()

    def _relay_messages(self, pipe: IO[bytes], prefix: str) -> None:
        """Keep ssh's last words for `failure`. Print them only if it does not connect: it may wait for the user."""
        with pipe:
            while output := os.read(pipe.fileno(), 65536):
                try:
                    self._ssh.wait(_MESSAGE_HELD_S)
                except subprocess.TimeoutExpired:
                    if self.socket.has_received:
                        continue
                    for line in output.splitlines():
                        if not line.endswith(_HARMLESS):
                            _print_once(os.fsencode(prefix) + line + b"\n")
                else:
                    self._last_output += output

    @property
    def failure(self) -> str:
        """After `close`: why ssh has failed, or nothing if it has not."""
        if self._ssh.returncode <= 0:
            return ""
        return last_errors(self._last_output, _CAUSE_LINES)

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
def tunnel(command: tuple[str, ...], prefix: str = "", failures: list[str] | None = None) -> Iterator[socket.socket]:
    """Yield a socket connected to the command. It is used again, unless the block raises or closes it.

    `prefix` starts each message of the command, because many of ssh's name neither host nor port. If the block raises
    and the command has failed, its message is added to `failures`, or printed without that list.
    """
    taken = _take_idle(command) or _Tunnel(command, prefix)
    try:
        yield taken.socket
    except BaseException:
        taken.close()
        if taken.failure and failures is not None:
            failures.append(prefix + taken.failure)
        elif taken.failure:
            _print_once(os.fsencode(f"{prefix}{taken.failure}\n"))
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
def _discard_all() -> None:
    """End the idle tunnels, and one that a thread is opening, whose ssh may be asking for a password."""
    _idle.clear()
    for left in list(_open):
        left.discard()


@lru_cache(maxsize=256)
def _print_once(line: bytes) -> None:
    """A request is retried many times while a node restarts."""
    with contextlib.suppress(OSError):
        os.write(2, line)
