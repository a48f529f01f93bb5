"""Write the deb(5) format reproducibly.

The data archive consists of layers: runs of tar entries, each compressed as one gzip member. Concatenated they are an
ordinary .tar.gz, so the large layer of dependencies is compressed once and reused by every later build.
"""

from __future__ import annotations

import gzip
import io
import lzma
import tarfile
import zlib
from collections.abc import Collection, Mapping, Sequence
from hashlib import md5
from pathlib import Path, PurePosixPath
from typing import Final, NamedTuple

import msgspec

MTIME: Final = 1_767_225_600  # 2026-01-01
END_OF_TAR: Final = gzip.compress(bytes(2 * tarfile.BLOCKSIZE), mtime=0)


class File(NamedTuple):
    """A regular file, or a symbolic link if `link` is set."""

    content: bytes = b""
    mode: int = 0o644
    link: str = ""


class Layer(msgspec.Struct, frozen=True):
    compressed: bytes
    directories: frozenset[str]
    md5sums: str
    size_bytes: int


def pack_layer(files: Mapping[str, File], existing: Collection[str] = (), mtime: int = MTIME) -> Layer:
    """Pack files by relative path, after those of their parent directories that are not in `existing`."""
    directories = {str(parent) for name in files for parent in PurePosixPath(name).parents}.difference(existing)
    parts = [_header(name, tarfile.DIRTYPE, File(mode=0o755), mtime) for name in sorted(directories)]
    sums = []
    for name, file in sorted(files.items()):
        parts.append(_header(name, tarfile.SYMTYPE if file.link else tarfile.REGTYPE, file, mtime))
        if not file.link:
            parts += [file.content, bytes(-len(file.content) % tarfile.BLOCKSIZE)]
            sums.append(f"{md5(file.content, usedforsecurity=False).hexdigest()}  {name}\n")
    tar = b"".join(parts)
    return Layer(gzip.compress(tar, 4, mtime=0), frozenset(directories), "".join(sums), len(tar))


def _header(name: str, kind: bytes, file: File, mtime: int) -> bytes:
    entry = tarfile.TarInfo("." if name == "." else f"./{name}")
    entry.type, entry.size, entry.mode, entry.linkname = kind, len(file.content), file.mode, file.link
    entry.mtime, entry.uname, entry.gname = mtime, "root", "root"
    return entry.tobuf(tarfile.GNU_FORMAT)


def read_control(package: Path) -> str:
    """Return the control file of a package, or nothing if the package is damaged."""
    with package.open("rb") as file:
        try:
            if file.read(8) != b"!<arch>\n":
                return ""
            for _member in ("debian-binary", "control.tar"):
                size = int(file.read(60)[48:58])
                content = file.read(size + size % 2)[:size]
            with tarfile.open(fileobj=io.BytesIO(content)) as archive:
                control = archive.extractfile("./control")
                return control.read().decode() if control else ""
        except (ValueError, KeyError, EOFError, gzip.BadGzipFile, tarfile.TarError, zlib.error, lzma.LZMAError):
            return ""


def pack_deb(control: Mapping[str, File], layers: Sequence[Layer]) -> bytes:
    members = {
        "debian-binary": [b"2.0\n"],
        "control.tar.gz": [pack_layer(control).compressed, END_OF_TAR],
        "data.tar.gz": [*(layer.compressed for layer in layers), END_OF_TAR],
    }
    parts = [b"!<arch>\n"]
    for name, pieces in members.items():
        size = sum(map(len, pieces))
        parts += [f"{name:<16}{MTIME:<12}{0:<6}{0:<6}{100644:<8}{size:<10}`\n".encode(), *pieces, b"\n" * (size % 2)]
    return b"".join(parts)
