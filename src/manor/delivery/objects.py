"""A sandbox's content-addressed object store, and building an image's tree from it.

Uploads are untrusted. Each is copied while it is hashed, because the sender may still have the file open, and symlinks
are never followed. A copy enters the store only after it is on disk, so a power loss cannot leave a truncated object
under a valid name. Paths are strings here: `pathlib` would cost more than the system calls.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import shutil
import stat
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from manor.delivery import packs
from manor.delivery.attributes import ATTRIBUTES_FILE, format_attributes
from manor.delivery.manifest import CHUNK_BYTES, DEFAULT_MODES, Entry, Manifest, map_files
from manor.kernel.file_systems import sync_file_system
from manor.kernel.files import remove_tree, write_whole


def missing_objects(store: Path, manifest: Manifest) -> list[Entry]:
    """One entry for each object that the store lacks."""
    missing, prefix = [], f"{store}/"
    for name, entry in manifest.objects.items():
        try:
            if os.stat(prefix + name).st_size != entry.size:
                missing.append(entry)
        except FileNotFoundError:
            missing.append(entry)
    return missing


def build_tree(root: Path, manifest: Manifest, staging: Path, store: Path) -> list[str]:
    """Fill the empty directory `root` from the store and the uploads, and sync it to disk.

    Returns the objects that are missing or corrupt. If any, the tree is incomplete but valid uploads are kept.
    """
    top = os.fsencode(root) + b"/"
    for entry in manifest.entries:
        if entry.kind == "d":
            os.mkdir(top + entry.path, DEFAULT_MODES["d"])
    wanted = missing_objects(store, manifest)
    copies = _take_packs(staging, top, manifest, {entry.object for entry in wanted})
    loose = [entry for entry in wanted if entry.object not in copies]
    results = map_files(lambda entry: _take_upload(f"{staging}/{entry.object}", top + entry.path, entry), loose)
    copies |= {entry.object: top + entry.path for entry, is_valid in results if is_valid}
    bad = sorted(entry.object for entry in wanted if entry.object not in copies)
    if not bad:
        _link_entries(top, manifest, copies, os.fsencode(store) + b"/")
        if manifest.attributes:
            write_whole(root / ATTRIBUTES_FILE, format_attributes(manifest.attributes.items()))
    sync_file_system(root)  # one wait for the disk instead of an fsync per file
    for name, path in copies.items():
        _add_object(path, f"{store}/{name}")
    return bad


def _take_packs(staging: Path, top: bytes, manifest: Manifest, wanted: set[str]) -> dict[str, bytes]:
    """Extract and delete the uploaded packs. Returns the file that each object was written to."""
    copies = {}
    for pack in staging.glob(f"*{packs.SUFFIX}"):
        for entry, content in packs.read_pack(pack, manifest):
            if (name := entry.object) in wanted and name not in copies:
                copies[name] = top + entry.path
                _write_file(copies[name], entry, [content])
        remove_tree(pack)
    return copies


def _take_upload(upload: str, target: bytes, entry: Entry) -> bool:
    """Copy and delete an upload. Returns whether it has the announced content; raises OSError if the disk fails."""
    try:
        source = packs.open_upload(upload)
    except OSError:
        remove_tree(upload)
        return False
    try:
        status = os.fstat(source)
        remove_tree(upload)
        if not stat.S_ISREG(status.st_mode) or status.st_nlink != 1 or status.st_size != entry.size:
            return False
        digest = hashlib.sha256()
        _write_file(target, entry, _read_chunks(source, entry.size, digest.update))
        os.utime(target, ns=(status.st_atime_ns, status.st_mtime_ns))
        return digest.hexdigest() == entry.hash
    finally:
        os.close(source)


def _read_chunks(source: int, size: int, on_chunk: Callable[[bytes], None]) -> Iterator[bytes]:
    while size and (chunk := os.read(source, min(size, CHUNK_BYTES))):
        on_chunk(chunk)
        size -= len(chunk)
        yield chunk


def _write_file(target: bytes, entry: Entry, chunks: Iterable[bytes]) -> None:
    descriptor = os.open(target, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        for chunk in chunks:
            written = 0
            while written < len(chunk):
                written += os.write(descriptor, chunk[written:])
        os.fchmod(descriptor, DEFAULT_MODES[entry.kind])  # whatever the umask is
    finally:
        os.close(descriptor)


def _link_entries(top: bytes, manifest: Manifest, copies: dict[str, bytes], store: bytes) -> None:
    for entry in manifest.entries:
        target = top + entry.path
        if entry.kind == "l":
            os.symlink(entry.target, target)
        elif entry.kind != "d" and (source := copies.get(entry.object) or store + entry.object.encode()) != target:
            try:
                os.link(source, target)
            except OSError:  # too many links, or a filesystem without them
                shutil.copy2(os.fsdecode(source), os.fsdecode(target))


def _add_object(source: bytes, target: str) -> None:
    try:
        os.link(source, target)
    except OSError:  # it exists (truncated, or from a concurrent delivery), or cannot be linked
        with contextlib.suppress(FileNotFoundError):
            if os.stat(target).st_size == os.stat(source).st_size:
                return
        temporary = shutil.copy2(os.fsdecode(source), f"{target}.{os.urandom(4).hex()}")
        with open(temporary, "rb") as file:
            os.fsync(file.fileno())
        os.rename(temporary, target)
