"""Directory locks whose waiters can name the holder.

The holder leaves a note in /run, so that a full disk cannot prevent it. Only the flock decides who holds the lock.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import msgspec

from manor.host.kernel import process
from manor.host.kernel.files import locked_directory, write_whole

WAITING_PREFIX: Final = "manor: waiting for "  # of a line on standard error; a client shows those of its SSH commands
_NOTES: Final = Path("/run/manor-lock-holders")


class Holder(msgspec.Struct, frozen=True, kw_only=True):
    purpose: str  # such as "a backup of shop/data"
    pid: int
    start_time: int  # of that process

    def __str__(self) -> str:
        return f"{self.purpose} (process {self.pid})"


@contextlib.contextmanager
def named_lock(directory: Path, purpose: str, *, wait: bool = True) -> Iterator[None]:
    """Hold an exclusive lock on a directory, and say on standard error for whom it waits.

    Raises BlockingIOError unless `wait`.
    """
    with contextlib.ExitStack() as held:
        try:
            held.enter_context(locked_directory(directory, fcntl.LOCK_EX | fcntl.LOCK_NB))
        except BlockingIOError:
            if not wait:
                raise
            with contextlib.suppress(BrokenPipeError):
                print(f"{WAITING_PREFIX}{find_holder(directory) or 'another process'}", file=sys.stderr, flush=True)
            held.enter_context(locked_directory(directory))
        note = _note_of(directory)
        holder = Holder(purpose=purpose, pid=os.getpid(), start_time=process.start_time(os.getpid()))
        with contextlib.suppress(OSError):
            _NOTES.mkdir(mode=0o700, exist_ok=True)
            write_whole(note, msgspec.json.encode(holder))
            held.callback(note.unlink, missing_ok=True)
        yield


def find_holder(directory: Path) -> Holder | None:
    """Return who holds a `named_lock`, or None if nobody is known to. It takes no lock."""
    try:
        holder = msgspec.json.decode(_note_of(directory).read_bytes(), type=Holder)
    except (OSError, msgspec.MsgspecError):
        return None
    return holder if process.is_alive(holder.pid, holder.start_time) else None


def _note_of(directory: Path) -> Path:
    status = directory.stat()
    return _NOTES / f"{status.st_dev}-{status.st_ino}"
