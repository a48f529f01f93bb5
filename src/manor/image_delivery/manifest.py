"""Image manifests: a text that lists every entry of a tree. Its SHA-256 is the image's id.

    manor-manifest 2
    d bin
    l bin/python python3
    x bin/python3 5913032 d29afc…
    d data 700 999:999
    f motd 12 0c5a1b…

The kinds are directory, symlink, executable and file, sorted by path as bytes. `%`, bytes up to 0x20 and bytes from
0x7f are written `%XX`. Every parent has a `d` line, so nothing can be written through a symlink. An *object* is a
file's content with its execute bit, named `SHA256` or `SHA256.x`.

Version 2 appends `MODE UID:GID` where they are not the default. It is used only where they can matter (see
`attributes.uses_attributes`). All other images keep version 1, and so their ids.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import stat
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cached_property, lru_cache
from pathlib import Path
from typing import Final, Literal, TypeVar

import msgspec
from msgspec.structs import replace

from manor.host.kernel.holes import sha256_of
from manor.host.kernel.id_map import IdMap, IdNotMapped, to_inside
from manor.image_delivery.attributes import ATTRIBUTES_FILE, read_attributes, uses_attributes
from manor.model.delivery_errors import ImageMalformed
from manor.model.file_attributes import ID_MAX, Attributes
from manor.model.path_names import escape_path, is_relative_path, unescape_path

HEAD: Final = b"manor-manifest 1"
HEADERS: Final = {1: HEAD, 2: b"manor-manifest 2"}
MANIFEST_BYTES_MAX: Final = 128 * 1024 * 1024
EXECUTABLE: Final = ".x"
DEFAULT_MODES: Final = {"d": 0o755, "f": 0o644, "x": 0o755, "l": 0o777}
HASHERS: Final = min(4, os.cpu_count() or 1)
CHUNK_BYTES: Final = 256 * 1024
THREADED_BYTES_MIN: Final = 32 * 1024  # for smaller files, contention for the GIL costs more than threads gain

_SHA256: Final = re.compile(rb"[0-9a-f]{64}")
# Most lines: a file whose path needs no escapes. The groups are kind, path, parent, size, hash and attributes.
_PLAIN_FILE: Final = re.compile(
    rb"([fx]) ((?:([!-$&-~]+)/)?(?!\.\.? )[!-$&-.0-~]+) (0|[1-9][0-9]{0,17}) ([0-9a-f]{64})(?: (.+))?"
)
_INDEXED_FILE: Final = re.compile(rb"^f [^ ]+ [^ ]+ ([0-9]+) (-?[0-9]+) ([0-9a-f]{64}) [^ ]+ ([^\\\n]+)$", re.MULTILINE)
_FILE_LINE_BYTES_MIN: Final = 70  # without the path
_SET_ID: Final = stat.S_ISUID | stat.S_ISGID
_WORDS: Final = {"d": 2, "l": 3, "f": 4, "x": 4}  # in a line, before its attributes
_RESERVED: Final = ATTRIBUTES_FILE.encode()

T = TypeVar("T")


class Entry(msgspec.Struct, frozen=True, gc=False):
    kind: Literal["d", "f", "x", "l"]
    path: bytes
    size: int = 0
    hash: str = ""
    target: bytes = b""
    attributes: Attributes | None = None  # None: owned by root, with the default mode

    @property
    def object(self) -> str:
        return self.hash + (EXECUTABLE if self.kind == "x" else "")

    def line(self) -> bytes:
        if self.kind == "d":
            line = b"d " + escape_path(self.path)
        elif self.kind == "l":
            line = b"l %b %b" % (escape_path(self.path), escape_path(self.target))
        else:
            line = b"%b %b %d %b" % (self.kind.encode(), escape_path(self.path), self.size, self.hash.encode())
        return line if self.attributes is None else b"%b %b" % (line, bytes(self.attributes))


class Manifest(msgspec.Struct, frozen=True, dict=True):
    entries: tuple[Entry, ...]

    @property
    def version(self) -> int:
        return 2 if self.attributes else 1

    @cached_property
    def attributes(self) -> dict[bytes, Attributes]:
        return {entry.path: entry.attributes for entry in self.entries if entry.attributes is not None}

    @cached_property
    def text(self) -> bytes:
        return b"\n".join([HEADERS[self.version], *map(Entry.line, self.entries), b""])

    @cached_property
    def id(self) -> str:
        return hashlib.sha256(self.text).hexdigest()

    @cached_property
    def objects(self) -> dict[str, Entry]:
        """Object name -> one file with that content."""
        return {entry.object: entry for entry in self.entries if entry.kind in "fx"}

    def without_attributes(self) -> Manifest:
        return Manifest(tuple(msgspec.structs.replace(entry, attributes=None) for entry in self.entries))


def build(root: Path, *, uid_map: IdMap | None = None, gid_map: IdMap | None = None) -> tuple[Manifest, int]:
    """Return the manifest of a tree and the number of files whose set-id bits it drops.

    Hashes that vagga recorded are reused for unmodified files. The maps translate owners on disk to those in the image.

    Raises:
        ImageMalformed: the tree is too large, or has a device, socket or pipe, or an owner that no container can have.
        OSError: something cannot be read.
    """
    top = os.fsencode(root) + b"/"
    noted = read_cached_hashes(root.parent / "files")
    listed = read_attributes(root) if os.path.lexists(top + _RESERVED) else None  # a delivered image
    on_disk = _attribute_reader(root, uid_map, gid_map) if listed is None and uses_attributes(root) else None
    entries, set_id, least_bytes = {}, 0, 0
    for path, status in _walk(top):
        entry = _entry(top, path, status, noted.pop(path, None))
        if on_disk is not None:
            special = on_disk(entry, status)
        else:
            special = _normalise(entry.kind, listed[path]) if listed and path in listed else None
        entries[path] = entry if special is None else msgspec.structs.replace(entry, attributes=special)
        least_bytes += len(path)
        if entry.kind in "fx":
            least_bytes += _FILE_LINE_BYTES_MIN
            set_id += status.st_mode & _SET_ID != 0
        if least_bytes > MANIFEST_BYTES_MAX:  # before any file is read
            raise _too_large(str(root))
    entries.pop(_RESERVED, None)
    unhashed = [entry for entry in entries.values() if not entry.hash and entry.kind in "fx"]
    for entry, digest in map_files(lambda entry: hash_file(os.open(top + entry.path, os.O_RDONLY)), unhashed):
        entries[entry.path] = msgspec.structs.replace(entry, hash=digest)
    manifest = Manifest(tuple(map(entries.__getitem__, sorted(entries))))
    if len(manifest.text) > MANIFEST_BYTES_MAX:
        raise _too_large(str(root))
    return manifest, set_id


def _too_large(where: str) -> ImageMalformed:
    limit = f"its manifest exceeds {MANIFEST_BYTES_MAX >> 20} MiB (about a million files)"
    return ImageMalformed(f"{where}: the image has too many files: {limit}; remove some, or move them to a volume")


def map_files(function: Callable[[Entry], T], entries: Sequence[Entry]) -> list[tuple[Entry, T]]:
    """Pair files with the results of a function that reads them, in any order. Large files are read in parallel."""
    results = [(entry, function(entry)) for entry in entries if entry.size < THREADED_BYTES_MIN]
    if len(results) == len(entries):
        return results
    large = iter([entry for entry in entries if entry.size >= THREADED_BYTES_MIN])  # shared by all workers
    with ThreadPoolExecutor(HASHERS) as pool:
        for part in pool.map(lambda _worker: [(entry, function(entry)) for entry in large], range(HASHERS)):
            results += part
    return results


def read_cached_hashes(file: Path, prefix: bytes = b"") -> dict[bytes, tuple[int, int, str]]:
    """Read the file list that vagga writes beside an image, if any: path -> (size, mtime in ns, SHA-256).

    Lines are `f MODE OWNER BYTES TIME HASH ATTRIBUTES PATH`. Escaped paths (with a backslash) are skipped, and so are
    those that do not start with `prefix`.
    """
    with contextlib.suppress(OSError, ValueError):
        text = file.read_bytes()
        lines = _INDEXED_FILE.findall(text) if b" " + prefix in text else ()
        return {
            path: (int(size), int(time), content.decode())
            for size, time, content, path in lines
            if path.startswith(prefix)
        }
    return {}


def hash_file(descriptor: int) -> str:
    """Return the SHA-256 of an open file, and close it."""
    try:
        return sha256_of(descriptor)
    finally:
        os.close(descriptor)


def _walk(top: bytes) -> Iterator[tuple[bytes, os.stat_result]]:
    directories = [b""]
    while directories:
        prefix = directories.pop()
        directory = os.open(top + prefix, os.O_RDONLY | os.O_DIRECTORY)
        try:
            for name in sorted(os.listdir(top + prefix)):
                status = os.lstat(name, dir_fd=directory)
                if stat.S_ISDIR(status.st_mode):
                    directories.append(prefix + name + b"/")
                yield prefix + name, status
        finally:
            os.close(directory)


def _entry(top: bytes, path: bytes, status: os.stat_result, noted: tuple[int, int, str] | None) -> Entry:
    mode = status.st_mode
    if stat.S_ISDIR(mode):
        return Entry("d", path)
    if stat.S_ISLNK(mode):
        return Entry("l", path, target=os.readlink(top + path))
    if not stat.S_ISREG(mode):
        kind = "a device" if stat.S_ISBLK(mode) or stat.S_ISCHR(mode) else "a socket or pipe"
        shown = (top + path).decode(errors="replace")
        raise ImageMalformed(f"{shown}: is {kind}; only files, directories and symlinks are delivered")
    digest = noted[2] if noted is not None and noted[:2] == (status.st_size, status.st_mtime_ns) else ""
    return Entry("x" if mode & 0o111 else "f", path, status.st_size, digest)


def _attribute_reader(
    root: Path, uid_map: IdMap | None, gid_map: IdMap | None
) -> Callable[[Entry, os.stat_result], Attributes | None]:
    """Return a function that gives an entry's normalised attributes. An image has only a few different ones."""
    top = root.stat()
    known: dict[tuple[int, int, int], Attributes | None] = {}

    def read(entry: Entry, status: os.stat_result) -> Attributes | None:
        key = mode, uid, gid = status.st_mode, status.st_uid, status.st_gid
        if key not in known:
            uid, gid = _id_in_image(uid, top.st_uid, uid_map), _id_in_image(gid, top.st_gid, gid_map)
            if max(uid, gid) > ID_MAX:
                shown = root / entry.path.decode(errors="replace")
                raise ImageMalformed(f"{shown}: is owned by {uid}:{gid}; chown it to ids up to {ID_MAX}")
            known[key] = _normalise(entry.kind, Attributes(stat.S_IMODE(mode), uid, gid))
        return known[key]

    return read


def _id_in_image(on_disk: int, top_owner: int, id_map: IdMap | None) -> int:
    """Without a map, the owner of the top directory stands for root."""
    try:
        return to_inside(id_map or (), on_disk)
    except IdNotMapped:
        return 0 if on_disk == top_owner else on_disk


def _normalise(kind: str, attributes: Attributes) -> Attributes | None:
    """None for the default. Set-id bits of files are dropped; a layer lists them as `privileges.py` describes."""
    mode = attributes.mode if kind == "d" else DEFAULT_MODES["l"] if kind == "l" else attributes.mode & ~_SET_ID
    is_default = (mode, attributes.uid, attributes.gid) == (DEFAULT_MODES[kind], 0, 0)
    return None if is_default else replace(attributes, mode=mode)


def parse(text: bytes) -> Manifest:
    """Parse an untrusted manifest; whatever passes is safe to write below a directory. Raises ImageMalformed."""
    if len(text) > MANIFEST_BYTES_MAX:
        raise _too_large("manifest:1:1")
    head, *lines = text.removesuffix(b"\n").split(b"\n")
    if head not in HEADERS.values():
        raise ImageMalformed("manifest:1:1: expected `manor-manifest 1` or `2`; for a newer format, upgrade this node")
    entries, directories, previous = [], {b""}, b""
    for number, line in enumerate(lines, 2):
        try:
            if match := _PLAIN_FILE.fullmatch(line):
                kind, path, parent, size, digest, extra = match.groups(b"")
                attributes = _parse_attributes(kind.decode(), extra) if extra else None
                entry = Entry("f" if kind == b"f" else "x", path, int(size), digest.decode(), b"", attributes)
            else:
                entry = _parse_entry(line.split(b" "))
                parent = entry.path.rpartition(b"/")[0]
                if entry.line() != line:
                    raise ValueError("not in canonical form")
            if entry.path <= previous or not (match or is_relative_path(entry.path)):
                raise ValueError("paths must be sorted, unique and relative, without `.` or `..`")
            if parent not in directories:
                raise ValueError("the parent of this path is not listed as a directory")
            if entry.path == _RESERVED and head != HEAD:
                raise ValueError(f"the name {ATTRIBUTES_FILE} is reserved")
        except ValueError as error:
            raise ImageMalformed(f"manifest:{number}:1: {error}") from error
        if entry.kind == "d":
            directories.add(entry.path)
        previous = entry.path
        entries.append(entry)
    manifest = Manifest(tuple(entries))
    if head != HEADERS[manifest.version] or not text.endswith(b"\n"):
        raise ImageMalformed("manifest:1:1: not in canonical form")
    vars(manifest)["text"] = text  # fills the cached property
    return manifest


@lru_cache(maxsize=256)
def _parse_attributes(kind: str, text: bytes) -> Attributes:
    attributes = _normalise(kind, Attributes.parse(text))
    if attributes is None or bytes(attributes) != text:
        raise ValueError("not in canonical form")
    return attributes


def _parse_entry(words: list[bytes]) -> Entry:
    kind = words[0].decode(errors="replace")
    if kind in _WORDS and len(words) >= _WORDS[kind]:
        path, extra = unescape_path(words[1]), words[_WORDS[kind] :]
        attributes = _parse_attributes(kind, b" ".join(extra)) if extra else None
        if kind == "d":
            return Entry("d", path, attributes=attributes)
        if kind == "l" and (target := unescape_path(words[2])) and b"\0" not in target:
            return Entry("l", path, target=target, attributes=attributes)
        if kind in "fx" and _SHA256.fullmatch(words[3]) and words[2].isdigit() and len(words[2]) < 19:
            return Entry("x" if kind == "x" else "f", path, int(words[2]), words[3].decode(), attributes=attributes)
    raise ValueError("expected `d PATH`, `l PATH TARGET`, or `f` or `x` with `PATH SIZE SHA256`")
