"""Notice a store that was copied, unpacked or given to another user, and check what has become of its files.

An archive that is made without root loses owners, modes and the attribute that hides deleted files. Reading every
file's status takes too long for each build. But nothing can preserve a ctime, so the store records that of one file.
"""

from __future__ import annotations

import contextlib
import os
import stat
from pathlib import Path
from typing import Final

from manor.host.kernel.files import write_whole
from manor.vagga.image_store.file_index import Entry, read_entries
from manor.vagga.image_store.layers import OPAQUE, indexed_attributes
from manor.vagga.image_store.store import Store

_WITNESS: Final = ".gitignore"
_VERIFIED: Final = ".verified"  # an empty file, whose mtime is the witness's ctime


def was_copied(base: Path) -> bool | None:
    """Return whether a store's files were written anew since `mark_verified`, or None if it never was verified."""
    try:
        recorded = (base / _VERIFIED).lstat().st_mtime_ns
    except OSError:
        return None
    try:
        return recorded != (base / _WITNESS).lstat().st_ctime_ns
    except OSError:
        return True


def mark_verified(base: Path) -> None:
    with contextlib.suppress(OSError):  # a read-only store is verified each time
        changed_ns = (base / _WITNESS).lstat().st_ctime_ns
        write_whole(base / _VERIFIED, b"")
        os.utime(base / _VERIFIED, ns=(changed_ns, changed_ns), follow_symlinks=False)


def stored_trees(store: Store) -> list[Path]:
    """Return the files of each image and layer. Its index is beside them."""
    found = (*store.roots.glob("[!.]*/root"), *store.layers.glob("[!.]*/diff"))
    return sorted(store.own(tree.parent) / tree.name for tree in found if (tree.parent / "files").is_file())


def find_altered_file(trees: list[Path]) -> str | None:
    """Return a file that differs from its index in more than content and time. Call it in the user namespace."""
    for tree in trees:
        for path, entry in read_entries(tree.parent / "files").items():
            if not _is_as_indexed(f"{tree}/{path}", entry):
                return f"/{path}"
    return None


def _is_as_indexed(path: str, entry: Entry) -> bool:
    try:
        status = os.lstat(path)
        if entry.kind == "w":
            return stat.S_ISCHR(status.st_mode)
        if entry.kind == "o":
            os.getxattr(path, OPAQUE, follow_symlinks=False)
        if entry.attributes and indexed_attributes(path) != entry.attributes:
            return False
    except OSError:
        return False
    # Containers may map their other ids differently, but root is the store's owner in all of them.
    belongs_to_root = [number == "0" for number in entry.owner.split(":")]
    has_mode = entry.kind == "l" or stat.S_IMODE(status.st_mode) == entry.mode
    return has_mode and belongs_to_root == [status.st_uid == 0, status.st_gid == 0]
