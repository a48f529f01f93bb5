"""Connect rsync on a move's target to rsync on its source, with requests that the target sends.

Each request and each response has what its side's program has written since the last one. Both are encrypted with the
order's key and numbered, so that a request can be repeated after a network error.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import select
import socket
import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, Literal

import msgspec

from manor.config.errors import ManorError
from manor.config.polling import polls
from manor.config.program_errors import first_errors
from manor.http.client import ClientError
from manor.http.trust.keys import ClusterKeys

# These are operations of `verwalter/volume_files.py`.
Pass = Literal["send", "send-final", "send-in-place"]

_CHUNK_BYTES: Final = 1 << 20
_IDLE_S: Final = 0.02
_UNREACHABLE_MAX_S: Final = 60.0
_REQUEST_WITHIN_S: Final = 30.0


class _Chunk(msgspec.Struct, frozen=True, kw_only=True):
    data: bytes = b""
    # This tells the other side to send no data for the moment.
    is_full: bool = False
    # The status is set when the program has exited and this chunk ends its output.
    status: int | None = None
    error: str = ""


class _Request(msgspec.Struct, frozen=True, kw_only=True):
    # The pair is the number of the session and the number of the request within it.
    number: tuple[int, int]
    volume: str
    kind: Pass
    chunk: _Chunk


class _Program:
    """A child process whose pipes never block this one."""

    def __init__(self, words: Sequence[str]) -> None:
        # Errors are kept in memory, because a full disk may be the reason for the move.
        self._errors = os.memfd_create("errors")
        pipe = subprocess.PIPE
        self._child = subprocess.Popen(words, stdin=pipe, stdout=pipe, stderr=self._errors, bufsize=0)
        assert self._child.stdin is not None and self._child.stdout is not None
        self._input = self._child.stdin
        self._output = self._child.stdout
        self._backlog = bytearray()
        for end in (self._input, self._output):
            os.set_blocking(end.fileno(), False)
            with contextlib.suppress(OSError):
                fcntl.fcntl(end, fcntl.F_SETPIPE_SZ, _CHUNK_BYTES)

    def exchange(self, received: _Chunk, wait_s: float) -> _Chunk:
        self._backlog += received.data
        readers = [] if received.is_full else [self._output]
        self._feed(is_last=received.status is not None)
        readable = select.select(readers, [self._input] if self._backlog else [], [], wait_s)[0]
        data = os.read(self._output.fileno(), _CHUNK_BYTES) if readable else b""
        is_at_end = not data and (readable or self._has_left_nothing())
        if is_at_end:
            with contextlib.suppress(subprocess.TimeoutExpired):
                status = self._child.wait(_IDLE_S)
                return _Chunk(status=status, error=first_errors(os.pread(self._errors, _CHUNK_BYTES, 0), 3))
        return _Chunk(data=data, is_full=len(self._backlog) > 2 * _CHUNK_BYTES)

    def _has_left_nothing(self) -> bool:
        """Return whether the program has left no more output to read.

        A process that it has started may keep its output open.
        """
        return self._child.poll() is not None and not select.select([self._output], [], [], 0)[0]

    def _feed(self, *, is_last: bool) -> None:
        try:
            if self._backlog:
                del self._backlog[: os.write(self._input.fileno(), self._backlog)]
        except BlockingIOError:
            return
        except BrokenPipeError:
            # The program has exited, and its exit status tells why.
            self._backlog.clear()
        if is_last and not self._backlog:
            self._input.close()

    def close(self) -> None:
        self._input.close()
        self._output.close()
        self._child.kill()
        self._child.wait()
        os.close(self._errors)


def pull(send: Callable[[bytes], bytes], key: bytes, volume: str, kind: Pass, receiver: Sequence[str]) -> None:
    """Run one pass of rsync. `send` delivers a request to a `Sender`. Raises ManorError."""
    keys = ClusterKeys([key]).purpose("backup")
    session = time.monotonic_ns()
    ours = theirs = _Chunk()
    count = 0
    with contextlib.closing(_Program(receiver)) as program:
        while ours.status is None or theirs.status is None:
            count += 1
            ours = program.exchange(theirs, _IDLE_S if ours.is_full or theirs.status is not None else 0)
            request = _Request(number=(session, count), volume=volume, kind=kind, chunk=ours)
            response = _send_patiently(send, keys.seal(b"request", msgspec.msgpack.encode(request)))
            theirs = msgspec.msgpack.decode(keys.open(_response_header(request), response), type=_Chunk)
    # The receiver may fail in the first pass, because files can vanish while the volume is in use.
    if theirs.status or (ours.status and kind != "send"):
        raise ManorError(f"cannot copy {volume}: {'; '.join(filter(None, (theirs.error, ours.error)))}")


def _response_header(request: _Request) -> bytes:
    return b"response %d %d" % request.number


def _send_patiently(send: Callable[[bytes], bytes], message: bytes) -> bytes:
    for _ in polls(_UNREACHABLE_MAX_S, 0.25):
        try:
            return send(message)
        except ClientError as error:
            failure = error
    raise failure


class Sender:
    """The source's side. `command` returns the program for a volume and a pass, or raises ManorError."""

    def __init__(self, key: bytes, command: Callable[[str, Pass], Sequence[str]]) -> None:
        self._keys = ClusterKeys([key]).purpose("backup")
        self._command = command
        self._program: _Program | None = None
        self._number = (0, 0)
        self._response = b""

    def respond(self, message: bytes) -> bytes:
        """Return the response to a sealed request. Raises ManorError."""
        request = msgspec.msgpack.decode(self._keys.open(b"request", message), type=_Request)
        if request.number == self._number:
            return self._response
        session, count = self._number
        if request.number[0] > session and request.number[1] == 1:
            words = self._command(request.volume, request.kind)
            if self._program is not None:
                self._program.close()
            self._program = _Program(words)
        elif self._program is None or request.number != (session, count + 1):
            raise ManorError("a request is out of order")
        chunk = self._program.exchange(request.chunk, 0 if request.chunk.data or request.chunk.is_full else _IDLE_S)
        self._number = request.number
        self._response = self._keys.seal(_response_header(request), msgspec.msgpack.encode(chunk))
        return self._response

    def serve(self, path: Path) -> None:
        """Respond to what verwalter passes on, until this process is killed. Its directory limits who may connect."""
        path.unlink(missing_ok=True)
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(str(path))
            path.chmod(0o666)
            listener.listen()
            while True:
                connection, _ = listener.accept()
                connection.settimeout(_REQUEST_WITHIN_S)
                with connection, connection.makefile("rb") as request, contextlib.suppress(OSError, ManorError):
                    connection.sendall(self.respond(request.read(2 * _CHUNK_BYTES)))
