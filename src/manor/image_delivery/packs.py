"""Pack files: many small objects in one upload, because creating a file costs more than copying a small one.

A pack is a sequence of records: an object's name, a newline, and its content, whose size the manifest gives. Packs
exist only during an upload.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import shutil
import stat
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

from manor.image_delivery.manifest import Entry, Manifest

SUFFIX: Final = ".pack"
OBJECT_BYTES_MAX: Final = 128 * 1024
PACK_BYTES: Final = 8 * 1024 * 1024
TEMPORARY_BYTES_MAX: Final = 1024 * 1024 * 1024  # of all packs on the sender; further objects are sent singly
_NAME_BYTES_MAX: Final = 67


def write_packs(root: Path, entries: Iterable[Entry], directory: Path) -> set[str]:
    """Pack an image's small objects into files in `directory`, and return the names of the packed objects."""
    top, packed = os.fsencode(root) + b"/", set()
    for batch in _batches(entries, min(TEMPORARY_BYTES_MAX, shutil.disk_usage(directory).free // 4)):
        # Named by content, so that rsync resumes an interrupted upload and concurrent uploads do not collide.
        name = hashlib.sha256("".join(entry.object for entry in batch).encode()).hexdigest()
        with open(directory / f"{name}{SUFFIX}", "xb", buffering=OBJECT_BYTES_MAX) as pack:
            for entry in batch:
                try:
                    with open(top + entry.path, "rb", buffering=0) as file:
                        content = file.read(entry.size)
                except OSError:  # perhaps readable only in the image's user namespace, where rsync runs
                    continue
                if len(content) == entry.size:
                    pack.write(b"%b\n%b" % (entry.object.encode(), content))
                    packed.add(entry.object)
    return packed


def _batches(entries: Iterable[Entry], bytes_max: int) -> Iterable[list[Entry]]:
    batches: dict[int, list[Entry]] = {}
    total = 0
    for entry in sorted(entries, key=lambda entry: entry.path):
        if entry.size <= OBJECT_BYTES_MAX and (total := total + _NAME_BYTES_MAX + entry.size) <= bytes_max:
            batches.setdefault(total // PACK_BYTES, []).append(entry)
    return batches.values()


def read_pack(path: Path, manifest: Manifest) -> Iterator[tuple[Entry, bytes]]:
    """Yield the verified objects of an untrusted pack. What is corrupt or unreadable is left out, and so sent again."""
    with contextlib.suppress(OSError), open(path, "rb", buffering=OBJECT_BYTES_MAX, opener=open_upload) as pack:
        if not stat.S_ISREG(os.fstat(pack.fileno()).st_mode):
            return
        while entry := manifest.objects.get(pack.readline(_NAME_BYTES_MAX).rstrip().decode(errors="replace")):
            content = pack.read(min(entry.size, OBJECT_BYTES_MAX))
            if len(content) == entry.size and hashlib.sha256(content).hexdigest() == entry.hash:
                yield entry, content


def open_upload(path: str, flags: int = os.O_RDONLY) -> int:
    """Open an untrusted file without following a symlink or blocking on a pipe."""
    return os.open(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK)
