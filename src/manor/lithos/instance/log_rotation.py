"""Open, timestamp and rotate container logs. `formats/output.py` describes the files.

manor-init keeps the log open, so output survives a master restart; in containers from older releases the process itself
does. Log rotation is therefore copy-and-truncate, with the cgroup frozen for the last part so that nothing is lost.
"""

from __future__ import annotations

import contextlib
import errno
import os
import socket
import time
from collections.abc import Callable
from pathlib import Path
from typing import BinaryIO, Final

from manor.host.kernel.file_systems import discard_head
from manor.host.kernel.files import UNFINISHED, append_whole
from manor.host.lithos_files.output import JOURNAL, part, times_of
from manor.host.lithos_files.sandbox import SandboxConfig
from manor.lithos.instance.host import log_readers, make_log_directory

JOURNAL_SOCKET: Final = "/run/systemd/journal/stdout"
JOURNAL_PRIORITY: Final = 6  # info, of syslog(3)

TIMES_BYTES_MAX: Final = 2**20  # or `output-size`, if that is more
COPY_BYTES: Final = 2**20
LAST_BYTES: Final = 2**18  # the most that is left to copy when the cgroup is frozen
FAR_TOO_LARGE: Final = 4  # times `output-size`: then only the end is copied


def open_log(log: str, name: str, limits: SandboxConfig, owner: tuple[int, int] = (0, 0)) -> int:
    """Open a log for a starting container, rotating it first if it is large. Raises OSError."""
    if log == JOURNAL:
        return _open_journal(name)
    path, readers = Path(log), log_readers()
    if not path.parent.exists():
        make_log_directory(path.parent.parent)
        make_log_directory(path.parent)
    if is_large(path, limits.output_size):
        rotate_closed(path, limits.output_count)
    os.close(_open_owned(times_of(path), 0, readers))
    return _open_owned(path, owner[0], readers)


def _open_owned(path: Path, uid: int, gid: int) -> int:
    fd = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o640)
    try:
        os.fchown(fd, uid, gid)
    except OSError:
        os.close(fd)
        raise
    return fd


def _open_journal(name: str) -> int:
    """Open a stream to journald. Source: systemd's `sd_journal_stream_fd`, whose header this is."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_CLOEXEC) as stream:
        stream.setblocking(False)  # a hung journald must not block the master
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
    """Append a `----- text -----` marker in a single write, to `fd` if given. Raises OSError."""
    line = f"----- {' | '.join(text.splitlines())} -----\n"
    if log != JOURNAL:
        line = f"{time.strftime('%Y-%m-%dT%H:%M:%SZ', time.gmtime())}: {line}"
        line = line if _ends_with_newline(log) else f"\n{line}"
    if fd is not None:
        os.write(fd, line.encode(errors="backslashreplace"))
        return
    # Non-blocking: a process that has the log as its stdout may hold a lease on it (fcntl(2)).
    flags = os.O_WRONLY | os.O_APPEND | os.O_NONBLOCK | os.O_CLOEXEC
    opened = _open_journal(name) if log == JOURNAL else os.open(log, flags)
    try:
        os.write(opened, line.encode(errors="backslashreplace"))
    finally:
        os.close(opened)


def _ends_with_newline(log: str) -> bool:
    """Return False if the log ends in an unfinished line."""
    with contextlib.suppress(OSError):
        fd = os.open(log, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        try:
            return os.pread(fd, 1, max(0, os.fstat(fd).st_size - 1)) in (b"", b"\n")
        finally:
            os.close(fd)
    return True


def note_time(log: Path, at_ms: int | None = None) -> int:
    """Append the log's length and the time (default: now) to its `.times` file. Returns the length. Raises OSError."""
    length = log.stat().st_size
    fd = os.open(times_of(log), os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o640)
    try:
        append_whole(fd, f"{length} {at_ms or time.time_ns() // 1_000_000}\n".encode())
    finally:
        os.close(fd)
    return length


# --- rotation ---------------------------------------------------------------------------------------------------------


def is_large(log: Path, size_max: int) -> bool:
    with contextlib.suppress(OSError):
        return log.stat().st_size > size_max or times_of(log).stat().st_size > max(size_max, TIMES_BYTES_MAX)
    return False


def rotate_closed(log: Path, count: int) -> None:
    """Rotate a log that has no writer, by renaming it."""
    _move_up(log, count)
    for path in (times_of(log), log):
        with contextlib.suppress(FileNotFoundError):
            if count:
                path.rename(part(path, 1))
            else:
                path.unlink()


def rotate_open(log: Path, limits: SandboxConfig, stop: Callable[[], bool], go_on: Callable[[], None]) -> bool:
    """Rotate a log in use. Returns False, changing nothing, if `stop` cannot freeze the writers. Raises OSError."""
    try:
        return _copy_and_truncate(log, limits, stop, go_on)
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
    _free_space(log, limits)
    return _copy_and_truncate(log, limits, stop, go_on)


def _free_space(log: Path, limits: SandboxConfig) -> None:
    """Discard in advance what the rotation would discard. A log that has filled its disk could not rotate otherwise."""
    _delete_oldest(log, limits.output_count)
    with open(log, "r+b") as file:
        if (length := os.fstat(file.fileno()).st_size) > FAR_TOO_LARGE * limits.output_size:
            discard_head(file.fileno(), length - limits.output_size)


def _copy_and_truncate(log: Path, limits: SandboxConfig, stop: Callable[[], bool], go_on: Callable[[], None]) -> bool:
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
    os.close(_open_owned(times_of(log), 0, log_readers()))
    return True


def _copy(source: BinaryIO, target: BinaryIO, limits: SandboxConfig, leave: int) -> bool:
    """Copy until at most `leave` bytes remain or the size limit is reached. Returns True if bytes were skipped.

    A log can grow without bound during the copy, so only the tail of an oversized one is kept.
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


def _delete_oldest(log: Path, count: int) -> None:
    for path in (times_of(log), log) if count else ():
        part(path, count).unlink(missing_ok=True)


def _move_up(log: Path, count: int) -> None:
    """Delete the oldest part and renumber the rest, `.times` first because readers identify a part by it."""
    _delete_oldest(log, count)
    for number in range(count - 1, 0, -1):
        for path in (times_of(log), log):
            with contextlib.suppress(FileNotFoundError):
                part(path, number).rename(part(path, number + 1))


def _move_times(log: Path, skipped: bool, length: int) -> None:
    """Rotate the `.times` file. If bytes were skipped, only its last timestamp remains valid."""
    times = times_of(log)
    if skipped:
        last = times.read_text().split()[-1]
        times.write_text(f"{length} {last}\n")
    times.rename(part(times, 1))
