"""A sandbox's content-addressed object store, and building an image's tree from it.

Uploads are untrusted. Batches are written straight into the tree. A file that rsync staged is copied while it is
hashed, because the sender may still have it open, and symlinks are never followed. An object enters the store only
after it is on disk, so a power loss cannot leave a truncated object under a valid name.

Paths are bytes relative to open directories here: `pathlib` and long lookups would cost more than the work itself.
"""

from __future__ import annotations

import contextlib
import hashlib
import heapq
import os
import stat
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from itertools import islice
from pathlib import Path
from typing import Final

from manor.host.kernel.file_systems import sync_file_system
from manor.host.kernel.files import remove_tree, write_whole
from manor.host.kernel.holes import copy_file, read_range, write_range
from manor.image_delivery import packs
from manor.image_delivery.attributes import ATTRIBUTES_FILE, format_attributes
from manor.image_delivery.batches import Piece, Range
from manor.image_delivery.manifest import CHUNK_BYTES, DEFAULT_MODES, Entry, Manifest, hash_file, map_files

FLUSH_EVERY_BYTES: Final = 16 * 1024 * 1024
VARIANT: Final = "@"  # `OBJECT@TIME` in the store is a copy with another time, because hard links share theirs

_FLUSHER: Final = ThreadPoolExecutor(1, thread_name_prefix="delivery-flush")
_LINKERS: Final = ThreadPoolExecutor(2, thread_name_prefix="delivery-link")


def remove_unused_objects(store: Path, before: float) -> None:
    """Delete the objects that no image has linked to since that time. A delivery that counted on one asks for it."""
    unused, originals = [], set()
    with contextlib.suppress(FileNotFoundError), os.scandir(store) as entries:
        for entry in entries:
            with contextlib.suppress(FileNotFoundError):  # a failed delivery took it back
                status = entry.stat(follow_symlinks=False)
                if status.st_nlink == 1 and status.st_ctime < before:
                    unused.append(entry.name)
                elif status.st_nlink > 1 and VARIANT in entry.name:  # other nodes download it by its plain name
                    originals.add(entry.name.partition(VARIANT)[0])
    for name in set(unused) - originals:
        with contextlib.suppress(FileNotFoundError):
            if os.lstat(path := f"{store}/{name}").st_ctime < before:  # no delivery has linked it meanwhile
                os.unlink(path)


def hash_pieces(pieces: Iterable[Piece]) -> Iterator[str]:
    """The SHA-256 of each piece that may be a whole object; empty for the others."""
    return ("" if piece.offset else hashlib.sha256(piece.content).hexdigest() for piece in pieces)


class ImageTree:
    """An image's tree while its objects arrive. Not thread-safe; methods raise OSError if the disk fails."""

    def __init__(self, root: Path, manifest: Manifest, store: Path) -> None:
        self.root, self.manifest, self._store = root, manifest, store
        self.missing = _absent(store, manifest.objects)
        self.offsets: dict[str, int] = {}  # bytes received without a gap, of objects that come in several pieces
        self._early: dict[str, list[tuple[int, int]]] = {}  # heaps of the (start, end) received beyond a gap
        self._verified: dict[str, bytes] = {}  # object -> its path in the tree
        self._top = os.fsencode(root) + b"/"
        self._has_directories, self._needs_chmod = False, True
        self._unlinked = deque(entry for entry in manifest.entries if entry.kind != "d")
        self._linker: Future[None] | None = None
        self._is_linker_wanted = True
        self._flush: Future[None] | None = None
        self._unflushed_bytes = 0
        self._flushing = self._flushed = 0  # how many of `_verified` the running flush covers, and the finished ones

    def missing_ranges(self) -> list[Range]:
        """May be called from another thread."""
        offsets = self.offsets.copy()
        return [(name, at := offsets.get(name, 0), entry.size - at) for name, entry in self.missing.copy().items()]

    def write(self, pieces: Iterable[Piece], hashes: Iterable[str] | None = None) -> None:
        """Write untrusted pieces. An object stays missing until its hash matches, and is never written after that.

        `hashes` is the result of `hash_pieces`, for a caller that computes it before it takes a lock.
        """
        if hashes is None:
            hashes = hash_pieces(pieces := list(pieces))
        self._make_directories()
        self._link_in_background()
        with _opened(self.root) as root:
            for piece, digest in zip(pieces, hashes, strict=True):
                entry, size = self.missing.get(piece.name), len(piece.content)
                if entry is None or not 0 <= piece.offset <= entry.size - size:
                    continue
                if size == entry.size and digest != entry.hash:
                    continue
                self._write_piece(root, entry, piece)
                self._unflushed_bytes += size
                if size == entry.size or self._completes(entry, piece):
                    self._accept(piece.name)
        self._flush_in_background()

    def take_staged(self, staging: Path) -> None:
        """Verify and delete what rsync has uploaded."""
        for pack in staging.glob(f"*{packs.SUFFIX}"):
            self.write(Piece(entry.object, 0, memoryview(data)) for entry, data in packs.read_pack(pack, self.manifest))
            remove_tree(pack)
        staged = [self.missing[path.name] for path in staging.glob("*") if path.name in self.missing]
        self._take_files(staged, lambda entry: f"{staging}/{entry.object}")

    def take_leftover(self, old_root: Path) -> None:
        """Verify and reuse the files of an interrupted tree of the same image, and delete it."""
        self._take_files(list(self.missing.values()), lambda entry: f"{old_root}/{os.fsdecode(entry.path)}")
        remove_tree(old_root)

    def link_entries(self) -> bool:
        """Complete the tree with hard links and symlinks. Returns False if objects are still `missing`."""
        self._make_directories()
        self._stop_linker()
        for name in self.missing.keys() - _absent(self._store, self.missing).keys():  # another delivery brought it
            remove_tree(os.fsdecode(self._top + self.missing.pop(name).path))
            self._forget_pieces(name)
        if self.missing:
            return False
        with _opened(self.root) as root, _opened(self._store) as store:
            while self._unlinked:
                if (entry := self._unlinked[0]).kind == "l":
                    os.symlink(entry.target, entry.path, dir_fd=root)
                elif not self._link_file(entry, root, store):
                    return False
                self._unlinked.popleft()
        if self.manifest.attributes:
            write_whole(self.root / ATTRIBUTES_FILE, format_attributes(self.manifest.attributes.items()))
        return True

    def set_times(self, times: Sequence[int]) -> None:
        """Give the entries of the complete tree their times. Files that other images share keep theirs."""
        entries = list(zip(self.manifest.entries, times, strict=True))
        with _opened(self.root) as root, _opened(self._store) as store:
            for entry, time in entries:
                if entry.kind == "l" or (entry.kind != "d" and self._verified.get(entry.object) == entry.path):
                    os.utime(entry.path, (time, time), dir_fd=root, follow_symlinks=False)
            for entry, time in entries:
                if entry.kind in "fx" and os.stat(entry.path, dir_fd=root).st_mtime != time:
                    self._link_variant(entry, time, root, store)
            for entry, time in entries:  # last, because replacing a file changes its directory's
                if entry.kind == "d":
                    os.utime(entry.path, (time, time), dir_fd=root)

    def _link_variant(self, entry: Entry, time: int, root: int, store: int) -> None:
        name, new = f"{entry.object}{VARIANT}{time}", f".new.{os.urandom(8).hex()}".encode()
        twin = self._verified.get(name)
        try:
            os.link(twin or name, new, src_dir_fd=store if twin is None else root, dst_dir_fd=root)
        except OSError:  # it is new, or has too many links
            copy_file(self._top + entry.path, self._top + new)
            os.utime(new, (time, time), dir_fd=root)
            self._verified.setdefault(name, entry.path)
        os.rename(new, entry.path, src_dir_fd=root, dst_dir_fd=root)

    def save(self) -> None:
        """Sync the tree to disk, and add its new objects to the store: first those that are on disk already."""
        objects = iter(self._verified.items())
        with ThreadPoolExecutor(1) as pool:
            syncing = pool.submit(sync_file_system, self.root)  # one wait for the disk instead of an fsync per file
            self._add_to_store(islice(objects, self._flushed))
            syncing.result()
        if self._flush is not None:
            self._flush.result()  # a write error may have been reported only there
        self._add_to_store(objects)

    def remove(self) -> None:
        """Delete the tree, and the objects that only it has added to the store."""
        self._stop_linker()
        remove_tree(self.root)
        for name in self._verified:
            with contextlib.suppress(FileNotFoundError):
                if os.stat(path := f"{self._store}/{name}").st_nlink == 1:
                    os.unlink(path)

    def _add_to_store(self, objects: Iterable[tuple[str, bytes]]) -> None:
        with _opened(self.root) as root, _opened(self._store) as store:
            for name, path in objects:
                try:
                    os.link(path, name, src_dir_fd=root, dst_dir_fd=store)
                except OSError:  # it exists (truncated, or from a concurrent delivery), or cannot be linked
                    _copy_object(self._top + path, f"{self._store}/{name}")

    def _make_directories(self) -> None:
        if self._has_directories:
            return
        mode = DEFAULT_MODES["d"]
        with contextlib.suppress(FileExistsError):
            self.root.mkdir(mode)
            self._needs_chmod = self.root.stat().st_mode & mode != mode  # because of the umask
        with _opened(self.root) as root:
            for entry in self.manifest.entries:
                if entry.kind == "d":
                    os.mkdir(entry.path, mode, dir_fd=root)
        self._has_directories = True

    def _write_piece(self, root: int, entry: Entry, piece: Piece) -> None:
        descriptor = os.open(entry.path, os.O_WRONLY | os.O_CREAT, DEFAULT_MODES[entry.kind], dir_fd=root)
        try:
            write_range(descriptor, piece.offset, piece.content)
            if self._needs_chmod:
                os.fchmod(descriptor, DEFAULT_MODES[entry.kind])
            if piece.mtime_ns is not None:
                os.utime(descriptor, ns=(piece.mtime_ns, piece.mtime_ns))
        finally:
            os.close(descriptor)

    def _completes(self, entry: Entry, piece: Piece) -> bool:
        """Record a part of an object. Returns whether the object is now whole and has the right hash."""
        early, offset = self._early.setdefault(piece.name, []), self.offsets.get(piece.name, 0)
        heapq.heappush(early, (piece.offset, piece.offset + len(piece.content)))
        while early and early[0][0] <= offset:
            offset = max(offset, heapq.heappop(early)[1])
        self.offsets[piece.name] = offset
        if offset < entry.size:
            return False
        is_valid = hash_file(os.open(self._top + entry.path, os.O_RDONLY)) == entry.hash
        self._forget_pieces(piece.name)
        return is_valid

    def _forget_pieces(self, name: str) -> None:
        if name in self.offsets:
            del self.offsets[name], self._early[name]

    def _accept(self, name: str) -> None:
        self._verified[name] = self.missing.pop(name).path
        self._forget_pieces(name)

    def _link_in_background(self) -> None:
        """Link the objects that the store has while the others are in transit."""
        if self._linker is None and self._is_linker_wanted and len(self.missing) < len(self.manifest.objects):
            self._linker = _LINKERS.submit(self._link_stored, {*self.missing, *self._verified})

    def _link_stored(self, uploaded: set[str]) -> None:
        """Touches no path of an upload. What it skips, or fails to link, is left to `link_entries`."""
        with contextlib.suppress(OSError), _opened(self.root) as root, _opened(self._store) as store:
            for _ in range(len(self._unlinked)):
                if not self._is_linker_wanted:
                    return
                entry = self._unlinked[0]
                if entry.kind == "l" or (name := entry.object) in uploaded:
                    self._unlinked.rotate(-1)
                else:
                    os.link(name, entry.path, src_dir_fd=store, dst_dir_fd=root)
                    self._unlinked.popleft()

    def _stop_linker(self) -> None:
        self._is_linker_wanted = False
        if self._linker is not None and not self._linker.cancel():
            self._linker.result()

    def _flush_in_background(self) -> None:
        """Keep the disk busy during the transfer, so that the final sync has little left to do."""
        if self._flush is not None and self._flush.done():
            self._flush.result()
            self._flush, self._flushed = None, self._flushing
        if self._flush is None and self._unflushed_bytes >= FLUSH_EVERY_BYTES:
            self._flush, self._unflushed_bytes = _FLUSHER.submit(sync_file_system, self._store), 0
            self._flushing = len(self._verified)

    def _take_files(self, entries: list[Entry], source: Callable[[Entry], str]) -> None:
        self._make_directories()
        for entry, is_valid in map_files(lambda one: _take_upload(source(one), self._top + one.path, one), entries):
            if is_valid:
                self._accept(entry.object)

    def _link_file(self, entry: Entry, root: int, store: int) -> bool:
        name = entry.object
        twin = self._verified.get(name)
        try:
            if twin is None:
                os.link(name, entry.path, src_dir_fd=store, dst_dir_fd=root)
            elif twin != entry.path:
                os.link(twin, entry.path, src_dir_fd=root, dst_dir_fd=root)
        except OSError:  # too many links, a filesystem without them, or the object was collected since `begin`
            source = f"{self._store}/{name}" if twin is None else os.fsdecode(self._top + twin)
            if twin is None and not os.path.exists(source):
                rest = Manifest(tuple(self._unlinked)).objects
                self.missing = _absent(self._store, {one: rest[one] for one in rest if one not in self._verified})
                self.missing[name] = entry
                return False
            copy_file(source, os.fsdecode(self._top + entry.path))
        return True


@contextlib.contextmanager
def _opened(directory: Path) -> Iterator[int]:
    descriptor = os.open(directory, os.O_PATH | os.O_DIRECTORY)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _absent(store: Path, objects: dict[str, Entry]) -> dict[str, Entry]:
    if not store.exists():
        return objects.copy()
    absent = {}
    with _opened(store) as directory:
        for name, entry in objects.items():
            try:
                if os.stat(name, dir_fd=directory).st_size != entry.size:
                    absent[name] = entry
            except FileNotFoundError:
                absent[name] = entry
    return absent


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
    offset = 0
    while offset < size and (chunk := read_range(source, offset, min(size - offset, CHUNK_BYTES))):
        on_chunk(chunk)
        offset += len(chunk)
        yield chunk


def _write_file(target: bytes, entry: Entry, chunks: Iterable[bytes]) -> None:
    descriptor = os.open(target, os.O_WRONLY | os.O_CREAT, 0o600)
    try:
        offset = 0
        for chunk in chunks:
            write_range(descriptor, offset, chunk)
            offset += len(chunk)
        os.fchmod(descriptor, DEFAULT_MODES[entry.kind])  # whatever the umask is
    finally:
        os.close(descriptor)


def _copy_object(source: bytes, target: str) -> None:
    with contextlib.suppress(FileNotFoundError):
        if os.stat(target).st_size == os.stat(source).st_size:
            return
    temporary = f"{target}.{os.urandom(4).hex()}"
    try:
        copy_file(source, temporary)
        with open(temporary, "rb") as file:
            os.fsync(file.fileno())
        os.rename(temporary, target)
    finally:
        remove_tree(temporary)
