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
`attributes.uses_attributes`). All other images keep version 1, their ids, and compatibility with older nodes.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import stat
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Final, Literal, TypeVar

from manor.delivery.attributes import ATTRIBUTES_FILE, ID_MAX, Attributes, read_attributes, uses_attributes
from manor.delivery.errors import ImageMalformed
from manor.delivery.names import escape_path, is_relative_path, unescape_path
from manor.kernel.id_map import IdMap, IdNotMapped, to_inside

HEAD: Final = b"manor-manifest 1"
HEADERS: Final = {1: HEAD, 2: b"manor-manifest 2"}
MANIFEST_BYTES_MAX: Final = 64 * 1024 * 1024
EXECUTABLE: Final = ".x"
DEFAULT_MODES: Final = {"d": 0o755, "f": 0o644, "x": 0o755, "l": 0o777}
HASHERS: Final = min(4, os.cpu_count() or 1)
CHUNK_BYTES: Final = 256 * 1024
THREADED_BYTES_MIN: Final = 32 * 1024  # for smaller files, contention for the GIL costs more than threads gain

_SHA256: Final = re.compile(rb"[0-9a-f]{64}")
_SET_ID: Final = stat.S_ISUID | stat.S_ISGID
_WORDS: Final = {"d": 2, "l": 3, "f": 4, "x": 4}  # in a line, before its attributes
_RESERVED: Final = ATTRIBUTES_FILE.encode()

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Entry:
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
        words = [self.kind.encode(), escape_path(self.path)]
        if self.kind == "l":
            words.append(escape_path(self.target))
        elif self.kind != "d":
            words += [b"%d" % self.size, self.hash.encode()]
        if self.attributes is not None:
            words.append(bytes(self.attributes))
        return b" ".join(words)


@dataclass(frozen=True)
class Manifest:
    entries: tuple[Entry, ...]

    @property
    def version(self) -> int:
        return 2 if self.attributes else 1

    @cached_property
    def attributes(self) -> dict[bytes, Attributes]:
        return {entry.path: entry.attributes for entry in self.entries if entry.attributes is not None}

    @cached_property
    def text(self) -> bytes:
        return b"\n".join([HEADERS[self.version], *(entry.line() for entry in self.entries), b""])

    @cached_property
    def id(self) -> str:
        return hashlib.sha256(self.text).hexdigest()

    @cached_property
    def objects(self) -> dict[str, Entry]:
        """Object name -> one file with that content."""
        return {entry.object: entry for entry in self.entries if entry.kind in "fx"}

    def without_attributes(self) -> Manifest:
        return Manifest(tuple(replace(entry, attributes=None) for entry in self.entries))


def build(root: Path, *, uid_map: IdMap | None = None, gid_map: IdMap | None = None) -> tuple[Manifest, int]:
    """Return the manifest of a tree and the number of files whose set-id bits it drops.

    Hashes that vagga recorded are reused for unmodified files. The maps translate owners on disk to those in the image.

    Raises:
        ImageMalformed: the tree has a device, socket or pipe, or an owner that no container can have.
        OSError: something cannot be read.
    """
    top = os.fsencode(root) + b"/"
    found = dict(sorted(_walk(top)))
    was_delivered = found.pop(_RESERVED, None) is not None
    noted = read_cached_hashes(root.parent / "files")
    entries = {path: _entry(top, path, status, noted.get(path)) for path, status in found.items()}
    unhashed = [entry for entry in entries.values() if entry.kind in "fx" and not entry.hash]
    for entry, digest in map_files(lambda entry: hash_file(os.open(top + entry.path, os.O_RDONLY)), unhashed):
        entries[entry.path] = Entry(entry.kind, entry.path, entry.size, digest)
    if was_delivered or uses_attributes(root):
        listed = read_attributes(root).items() if was_delivered else _attributes_on_disk(root, found, uid_map, gid_map)
        for path, attributes in listed:
            if path in entries and (special := _normalise(entries[path].kind, attributes)) is not None:
                entries[path] = replace(entries[path], attributes=special)
    set_id = sum(stat.S_ISREG(status.st_mode) and bool(status.st_mode & _SET_ID) for status in found.values())
    return Manifest(tuple(entries.values())), set_id


def map_files(function: Callable[[Entry], T], entries: Sequence[Entry]) -> list[tuple[Entry, T]]:
    """Pair files with the results of a function that reads them, in any order. Large files are read in parallel."""
    results = [(entry, function(entry)) for entry in entries if entry.size < THREADED_BYTES_MIN]
    large = iter([entry for entry in entries if entry.size >= THREADED_BYTES_MIN])  # shared by all workers
    with ThreadPoolExecutor(HASHERS) as pool:
        for part in pool.map(lambda _worker: [(entry, function(entry)) for entry in large], range(HASHERS)):
            results += part
    return results


def read_cached_hashes(file: Path) -> dict[bytes, tuple[int, int, str]]:
    """Read the file list that vagga writes beside an image, if any: path -> (size, mtime in ns, SHA-256).

    Lines are `f MODE OWNER BYTES TIME HASH ATTRIBUTES PATH`. Escaped paths (with a backslash) are skipped.
    """
    noted = {}
    with contextlib.suppress(OSError, ValueError):
        for line in file.read_bytes().splitlines():
            kind, _mode, _owner, size, time, content, _attributes, path = line.split(b" ")
            if kind == b"f" and _SHA256.fullmatch(content) and b"\\" not in path:
                noted[path] = int(size), int(time), content.decode()
    return noted


def hash_file(descriptor: int) -> str:
    """Return the SHA-256 of an open file, and close it."""
    digest = hashlib.sha256()
    try:
        while chunk := os.read(descriptor, CHUNK_BYTES):
            digest.update(chunk)
    finally:
        os.close(descriptor)
    return digest.hexdigest()


def _walk(top: bytes) -> Iterator[tuple[bytes, os.stat_result]]:
    directories = [b""]
    while directories:
        prefix = directories.pop()
        for name in os.listdir(top + prefix):
            path = prefix + name
            status = os.lstat(top + path)
            if stat.S_ISDIR(status.st_mode):
                directories.append(path + b"/")
            yield path, status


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


def _attributes_on_disk(
    root: Path, found: dict[bytes, os.stat_result], uid_map: IdMap | None, gid_map: IdMap | None
) -> Iterator[tuple[bytes, Attributes]]:
    top = root.stat()
    for path, status in found.items():
        uid, gid = _id_in_image(status.st_uid, top.st_uid, uid_map), _id_in_image(status.st_gid, top.st_gid, gid_map)
        if max(uid, gid) > ID_MAX:
            shown = root / path.decode(errors="replace")
            raise ImageMalformed(f"{shown}: is owned by {uid}:{gid}; chown it to ids up to {ID_MAX}")
        yield path, Attributes(stat.S_IMODE(status.st_mode), uid, gid)


def _id_in_image(on_disk: int, top_owner: int, id_map: IdMap | None) -> int:
    """Without a map, the owner of the top directory stands for root."""
    try:
        return to_inside(id_map or (), on_disk)
    except IdNotMapped:
        return 0 if on_disk == top_owner else on_disk


def _normalise(kind: str, attributes: Attributes) -> Attributes | None:
    """None for the default. Set-id bits of files are dropped, because containers run with no-new-privileges."""
    mode = attributes.mode if kind == "d" else DEFAULT_MODES["l"] if kind == "l" else attributes.mode & ~_SET_ID
    is_default = (mode, attributes.uid, attributes.gid) == (DEFAULT_MODES[kind], 0, 0)
    return None if is_default else replace(attributes, mode=mode)


def parse(text: bytes) -> Manifest:
    """Parse an untrusted manifest; whatever passes is safe to write below a directory. Raises ImageMalformed."""
    head, _, rest = text.partition(b"\n")
    if head not in HEADERS.values():
        raise ImageMalformed("manifest:1:1: expected `manor-manifest 1` or `2`; for a newer format, upgrade this node")
    entries, directories, previous = [], {b""}, b""
    for number, line in enumerate(rest.splitlines(), 2):
        try:
            entry = _parse_entry(line.split(b" "))
            if entry.path <= previous or not is_relative_path(entry.path):
                raise ValueError("paths must be sorted, unique and relative, without `.` or `..`")
            if entry.path.rpartition(b"/")[0] not in directories:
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
    if manifest.text != text:
        raise ImageMalformed("manifest:1:1: not in canonical form")
    return manifest


def _parse_entry(words: list[bytes]) -> Entry:
    kind = words[0].decode(errors="replace")
    if kind in _WORDS and len(words) >= _WORDS[kind]:
        path, extra = unescape_path(words[1]), words[_WORDS[kind] :]
        attributes = _normalise(kind, Attributes.parse(b" ".join(extra))) if extra else None
        if kind == "d":
            return Entry("d", path, attributes=attributes)
        if kind == "l" and (target := unescape_path(words[2])) and b"\0" not in target:
            return Entry("l", path, target=target, attributes=attributes)
        if kind in "fx" and _SHA256.fullmatch(words[3]) and words[2].isdigit() and len(words[2]) < 19:
            return Entry("x" if kind == "x" else "f", path, int(words[2]), words[3].decode(), attributes=attributes)
    raise ValueError("expected `d PATH`, `l PATH TARGET`, or `f` or `x` with `PATH SIZE SHA256`")
