"""Read a file up to a size limit. The result is never cut short because the file is a pipe."""

from __future__ import annotations

import errno
import os
import select
import stat
from io import FileIO
from pathlib import Path
from typing import Final

import webencodings

WRITER_WITHIN_S: Final = 10.0

# A pipe can be read only once, so its content is kept by device and inode.
_pipes: dict[tuple[int, int], bytes] = {}


def read_at_most(path: Path, most: int) -> bytes:
    """The first bytes of a file, without ever blocking. Raises OSError, also for a pipe that is still being written."""
    with _open(path) as stream:
        return _read(stream, most)


def decode_text(content: bytes, errors: str = "replace") -> str:
    """Decode a user's file: UTF-8, unless a byte order mark says otherwise. `errors` is as for `bytes.decode`."""
    text: str = webencodings.decode(content, webencodings.UTF8, errors)[0]
    return text


def read_input(path: Path, most: int) -> bytes:
    """Like `read_at_most`, but waits for the end of a pipe such as `<(sops -d …)`. For commands, not for daemons."""
    status = os.stat(path)
    if not stat.S_ISFIFO(status.st_mode):
        return read_at_most(path, most)
    key = status.st_dev, status.st_ino
    if key not in _pipes:
        with _open(path) as stream:
            poll = select.poll()
            poll.register(stream, select.POLLIN)
            is_ready = poll.poll(WRITER_WITHIN_S * 1000)
            # This is None while a writer is silent, for example at a passphrase prompt.
            start = stream.read(1)
            if start == b"" and not is_ready:
                raise OSError(errno.ENXIO, "nothing writes to this pipe", str(path))
            os.set_blocking(stream.fileno(), True)
            _pipes[key] = (start or b"") + _read(stream, most)
    return _pipes[key][:most]


def _open(path: Path) -> FileIO:
    return FileIO(path, opener=lambda name, flags: os.open(name, flags | os.O_NONBLOCK))


def _read(stream: FileIO, most: int) -> bytes:
    pieces, left = [], most
    while left > 0 and (piece := stream.read(left)) != b"":
        if piece is None:
            raise OSError(errno.EAGAIN, "it is a pipe that is still being written", str(stream.name))
        pieces.append(piece)
        left -= len(piece)
    return b"".join(pieces)
