"""The logs of processes, as `formats/output.py` lays them out: opened at starts, cut when large, timed while they grow.

A log is the process's own stdout, so no pipe can break when the master does. While processes write, a log is copied and
then cut to nothing; for the last part of that they stand still, so that no line is lost.
"""

from __future__ import annotations

import contextlib
import os
import socket
import time
from collections.abc import Callable
from pathlib import Path
from typing import BinaryIO, Final

from manor.kernel.files import UNFINISHED
from manor.lithos.formats.output import JOURNAL, part, times_of
from manor.lithos.formats.sandbox import SandboxConfig
from manor.lithos.instance.host import log_readers

JOURNAL_SOCKET: Final = "/run/systemd/journal/stdout"
JOURNAL_PRIORITY: Final = 6  # info, of syslog(3)

TIMES_BYTES_MAX: Final = 2**20
COPY_BYTES: Final = 2**20
LAST_BYTES: Final = 2**18  # what may be left to copy when the processes are stopped
FAR_TOO_LARGE: Final = 4  # times `output-size`: then only the end is copied


def open_log(log: str, name: str, limits: SandboxConfig, owner: tuple[int, int] = (0, 0)) -> int:
    """To be stdout and stderr of a process that starts now; rotated if it has become large. Raises OSError."""
    if log == JOURNAL:
        return _open_journal(name)
    path, readers = Path(log), log_readers()
    with contextlib.suppress(FileExistsError):  # two instances may start at once
        path.parent.mkdir(mode=0o750)
        os.chown(path.parent, 0, readers)
    if is_large(path, limits.output_size):
        rotate_closed(path, limits.output_count)
    fd = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o640)
    os.fchown(fd, owner[0], readers)
    os.close(os.open(times_of(path), os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o640))
    os.chown(times_of(path), 0, readers)
    return fd


def _open_journal(name: str) -> int:
    """A stream to journald. Source: systemd's `sd_journal_stream_fd`, whose header this is."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_CLOEXEC) as stream:
        stream.setblocking(False)  # a journald that hangs must not have the master hang
        try:
            stream.connect(JOURNAL_SOCKET)
        except OSError as error:
            text = f"{error.strerror}; `output-to: journal` needs journald"
            raise OSError(error.errno, text, JOURNAL_SOCKET) from None
        stream.shutdown(socket.SHUT_RD)
        stream.sendall(f"{name}\n\n{JOURNAL_PRIORITY}\n0\n0\n0\n0\n".encode())
        stream.setblocking(True)
        return stream.detach()


def write_line(log: str, name: str, text: str, fd: int | None = None) -> None:
    """A line of ours beside those of the processes, in a single write. Raises OSError. fd: the log, if it is open."""
    line = f"----- {' | '.join(text.splitlines())} -----\n"
    if log != JOURNAL:
        line = f"{time.strftime('%Y-%m-%dT%H:%M:%SZ', time.gmtime())}: {line}"
    if fd is not None:
        os.write(fd, line.encode(errors="backslashreplace"))
        return
    # Without waiting: the process owns its log, and may have taken a lease of it (fcntl(2)) that it does not give back.
    flags = os.O_WRONLY | os.O_APPEND | os.O_NONBLOCK | os.O_CLOEXEC
    opened = _open_journal(name) if log == JOURNAL else os.open(log, flags)
    try:
        os.write(opened, line.encode(errors="backslashreplace"))
    finally:
        os.close(opened)


def note_time(log: Path) -> int:
    """Write down how long the log is by now; that length. Raises OSError."""
    length = log.stat().st_size
    fd = os.open(times_of(log), os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o640)
    try:
        os.write(fd, f"{length} {time.time_ns() // 1_000_000}\n".encode())
    finally:
        os.close(fd)
    return length


# --- rotation ---------------------------------------------------------------------------------------------------------


def is_large(log: Path, size_max: int) -> bool:
    with contextlib.suppress(FileNotFoundError):
        return log.stat().st_size > size_max or times_of(log).stat().st_size > TIMES_BYTES_MAX
    return False


def rotate_closed(log: Path, count: int) -> None:
    """Nobody writes: a rename does."""
    _move_up(log, count)
    for path in (times_of(log), log):
        with contextlib.suppress(FileNotFoundError):
            if count:
                path.rename(part(path, 1))
            else:
                path.unlink()


def rotate_open(log: Path, limits: SandboxConfig, stop: Callable[[], bool], go_on: Callable[[], None]) -> bool:
    """Processes write. False, and nothing done, when they cannot be stopped for a moment. Raises OSError."""
    copy = log.with_name(f"{UNFINISHED}{log.name}")
    with contextlib.ExitStack() as opened:
        source, target = opened.enter_context(open(log, "rb")), opened.enter_context(open(copy, "wb"))
        opened.callback(copy.unlink, missing_ok=True)
        found = os.fstat(source.fileno())
        os.fchown(target.fileno(), found.st_uid, found.st_gid)
        os.fchmod(target.fileno(), 0o640)
        skipped = _copy(source, target, limits, LAST_BYTES)
        if not stop():
            return False
        try:
            skipped |= _copy(source, target, limits, 0)
            target.flush()
            note_time(log)
            _move_up(log, limits.output_count)
            if limits.output_count:
                copy.rename(part(log, 1))
                _move_times(log, skipped, target.tell())
            else:
                times_of(log).unlink()
            os.truncate(log, 0)
        finally:
            go_on()
    os.close(os.open(times_of(log), os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o640))
    os.chown(times_of(log), 0, log_readers())
    return True


def _copy(source: BinaryIO, target: BinaryIO, limits: SandboxConfig, leave: int) -> bool:
    """Copy until so much is left, or too much was copied. True if some of it is missing.

    A process may make its log any length at any moment, also while it is copied: of far too much only the end is.
    """
    most, skipped = FAR_TOO_LARGE * limits.output_size, False
    copied = 0
    while limits.output_count and copied < most:
        left = os.fstat(source.fileno()).st_size - source.tell()
        if left > most:
            missing = left - limits.output_size
            target.write(f"----- {missing} bytes of output are missing here -----\n".encode())
            source.seek(missing, os.SEEK_CUR)
            skipped = True
        elif left <= leave:
            break
        copied += target.write(source.read(COPY_BYTES))
    return skipped


def _move_up(log: Path, count: int) -> None:
    """The oldest goes, the others get the next number. The times first: a reader finds his part by them."""
    for path in (times_of(log), log):
        part(path, count).unlink(missing_ok=True) if count else None
    for number in range(count - 1, 0, -1):
        for path in (times_of(log), log):
            with contextlib.suppress(FileNotFoundError):
                part(path, number).rename(part(path, number + 1))


def _move_times(log: Path, skipped: bool, length: int) -> None:
    """Where the beginning was left out, only the last time is true of the copy."""
    times = times_of(log)
    if skipped:
        last = times.read_text().split()[-1]
        times.write_text(f"{length} {last}\n")
    times.rename(part(times, 1))
