"""Read and write files without touching their holes.

Reading a hole fills the page cache with zeros, which takes several times longer than hashing them.
"""

from __future__ import annotations

import errno
import hashlib
import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import IO, Final

BLOCK_BYTES: Final = 1 << 16  # the shortest run of zeros that is worth a hole
CHUNK_BYTES: Final = 4 * BLOCK_BYTES
_ZEROS: Final = bytes(CHUNK_BYTES)


def has_holes(status: os.stat_result) -> bool:
    return status.st_blocks * 512 + BLOCK_BYTES <= status.st_size


def is_zeros(block: bytes | memoryview) -> bool:
    """For blocks of up to CHUNK_BYTES."""
    return _ZEROS.startswith(block)


def is_hole(descriptor: int, offset: int, length: int) -> bool:
    """Whether a range holds no data, as is the case beyond the end. Moves the file's position."""
    try:
        return os.lseek(descriptor, offset, os.SEEK_DATA) >= offset + length
    except OSError as error:
        return error.errno == errno.ENXIO  # any other: the file system does not tell


def read_chunks(descriptor: int) -> Iterator[bytes]:
    """Yield the content of a regular file that has just been opened."""
    status = os.fstat(descriptor)
    if not has_holes(status):
        while chunk := os.read(descriptor, CHUNK_BYTES):
            yield chunk
        return
    for offset in range(0, status.st_size, CHUNK_BYTES):
        length = min(CHUNK_BYTES, status.st_size - offset)
        yield _ZEROS[:length] if is_hole(descriptor, offset, length) else os.pread(descriptor, length, offset)


def read_range(descriptor: int, offset: int, length: int) -> bytes:
    """Like `os.pread`."""
    if length >= BLOCK_BYTES and is_hole(descriptor, offset, length):
        return bytes(max(0, min(length, os.fstat(descriptor).st_size - offset)))
    return os.pread(descriptor, length, offset)


def sha256_of(descriptor: int) -> str:
    """Hash a regular file that has just been opened."""
    digest = hashlib.sha256()
    for chunk in read_chunks(descriptor):
        digest.update(chunk)
    return digest.hexdigest()


def write_range(descriptor: int, offset: int, content: bytes | memoryview) -> None:
    """Write all of `content`, except for blocks of zeros where the file has no data yet."""
    view, start = memoryview(content), 0
    for at in range(0, len(view), BLOCK_BYTES):
        block = view[at : at + BLOCK_BYTES]
        if is_zeros(block) and is_hole(descriptor, offset + at, len(block)):
            _write_all(descriptor, offset + start, view[start:at])
            start = at + len(block)
    if start < len(view):
        _write_all(descriptor, offset + start, view[start:])
    elif view and os.fstat(descriptor).st_size < offset + len(view):
        os.ftruncate(descriptor, offset + len(view))


def _write_all(descriptor: int, offset: int, view: memoryview) -> None:
    written = 0
    while written < len(view):
        written += os.pwrite(descriptor, view[written:], offset + written)


def write_sparse(source: IO[bytes], target: IO[bytes], observe: Callable[[bytes], object] | None = None) -> None:
    """Copy a stream into a new file, seeking over blocks of zeros. `observe` is called with every block."""
    while block := source.read(BLOCK_BYTES):
        if observe is not None:
            observe(block)
        if is_zeros(block):
            target.seek(len(block), os.SEEK_CUR)
        else:
            target.write(block)
    target.truncate()


def copy_content(source: str | bytes | Path, target: str | bytes | Path) -> None:
    """Copy a regular file's content, in the kernel unless it has holes."""
    if not has_holes(status := os.stat(source)):
        shutil.copyfile(source, target)
        return
    with open(source, "rb", buffering=0) as original, open(target, "wb", buffering=0) as copy:
        copy.truncate(status.st_size)
        for number, chunk in enumerate(read_chunks(original.fileno())):
            if not is_zeros(chunk):
                write_range(copy.fileno(), number * CHUNK_BYTES, chunk)


def copy_file(source: str | bytes, target: str | bytes) -> None:
    """Like `shutil.copy2`."""
    copy_content(source, target)
    shutil.copystat(source, target)
