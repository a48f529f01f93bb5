"""Run the image's own `pg_receivewal` in a database's container, and move what it receives into the spool.

It writes to an inbox on the node, which it gets as a descriptor of a detached mount: `..` leads nowhere from there, and
the container needs no new mount. It uses no replication slot, so the server never keeps WAL for it. It reports no
flushed position, so it never becomes a synchronous standby.
"""

from __future__ import annotations

import contextlib
import os
import socket
import time
from typing import Final

from manor.config.program_errors import last_errors
from manor.data.backup import inside
from manor.data.backup.continuous import wal_files
from manor.data.backup.continuous.spool import Spool
from manor.data.backup.model import Target
from manor.host.databases.postgres import POSTGRES
from manor.host.kernel import mounts
from manor.host.kernel.files import remove_tree
from manor.host.lithos_files.state import Record
from manor.host.shell import shell_command
from manor.lithos.instance.container_exec import ANSWER_BYTES_MAX

_PARTIAL: Final = ".partial"
_BLOCK_BYTES: Final = 1 << 20
_SEGMENTS_AT_ONCE: Final = 16  # so that the node's other streams get their turn
_ERROR_BYTES_MAX: Final = 4096


class Receiver:
    """One run of the program, from the start of the spool's last segment. Methods raise OSError."""

    def __init__(self, target: Target, container: Record, spool: Spool) -> None:
        self._spool = spool
        self._inbox = spool.directory / "inbox"
        self._position = spool.stream.segment_start(spool.piece.end)
        self._errors = b""
        self._progress = self._position, time.monotonic()
        self.has_received = False
        self.has_backlog = False  # `collect` has left some for its next call
        remove_tree(self._inbox)
        self._inbox.mkdir()
        self._inbox.chmod(0o777)
        # The program begins with the last segment that it finds.
        first = self._inbox / f"{spool.stream.segment_name(self._position)}{_PARTIAL}"
        first.touch()
        first.chmod(0o666)
        with contextlib.ExitStack() as kept, contextlib.ExitStack() as given:
            mount = mounts.detached_clone(self._inbox)
            kept.callback(os.close, mount)
            inbox = os.open(".", os.O_RDONLY | os.O_DIRECTORY, dir_fd=mount)
            given.callback(os.close, inbox)
            self._output, writer = os.pipe()
            kept.callback(os.close, self._output)
            given.callback(os.close, writer)
            os.set_blocking(self._output, False)
            words = shell_command(POSTGRES.stream)
            self._connection = kept.enter_context(inside.start(target, container, words, [inbox, writer, writer]))
            self._opened = kept.pop_all()

    def ending(self) -> inside.Ended | None:
        """Return how the program has ended, or None while it runs. The status is negative if its container has."""
        try:
            status: int | None = int(self._connection.recv(ANSWER_BYTES_MAX) or -1)
        except BlockingIOError:
            status = None
        except ConnectionError:
            status = -1
        with contextlib.suppress(BlockingIOError):
            self._errors = (self._errors + os.read(self._output, _BLOCK_BYTES))[-_ERROR_BYTES_MAX:]
        return None if status is None else inside.Ended(status, last_errors(self._errors) or "no message")

    def is_stalled(self, is_behind: bool, after_s: float) -> bool:
        """Return whether it has been behind the server for that long without receiving anything."""
        if not is_behind or self._progress[0] != self._position:
            self._progress = self._position, time.monotonic()
        return time.monotonic() - self._progress[1] > after_s

    def collect(self) -> None:
        """Move the received WAL into the spool. Raises Diverged."""
        stream = self._spool.stream
        for _ in range(_SEGMENTS_AT_ONCE):
            name = stream.segment_name(self._position)
            is_complete = os.path.lexists(self._inbox / name)
            with contextlib.suppress(FileNotFoundError):  # it is yet to be created, or has just been renamed
                self._copy(name if is_complete else f"{name}{_PARTIAL}", is_complete=is_complete)
            self.has_backlog = is_complete
            if not is_complete:
                return

    def _copy(self, name: str, *, is_complete: bool) -> None:
        stream = self._spool.stream
        start = stream.segment_start(self._position)
        with wal_files.opened(self._inbox, name) as file:
            end = start + wal_files.written_bytes(file, stream, start)
            # Reading the last page again shows whether it was read in the middle of a write.
            position = self._position - self._position % stream.page_bytes
            while self._position < end and (
                block := os.pread(file, min(_BLOCK_BYTES, end - position), position - start)
            ):
                self._spool.add(position, block)
                position = self._position = position + len(block)
                self.has_received = True
        if is_complete:
            self._position = start + stream.segment_bytes
            self._spool.add(self._position, b"")
            os.unlink(self._inbox / name)
        elif self._position == start + stream.segment_bytes:
            self._position -= 1  # it is yet to be renamed

    def close(self) -> None:
        """Kill the program. A forked child may share the connection, so closing that would not do."""
        with contextlib.suppress(OSError):
            self._connection.shutdown(socket.SHUT_RDWR)
        self._opened.close()
        with contextlib.suppress(OSError):  # the next receiver deletes it too
            remove_tree(self._inbox)
