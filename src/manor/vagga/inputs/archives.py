"""Archives into a root: tar by any compression, zip, and the layers of OCI images. Nothing gets out of the root.

Every parent is looked up inside the root by the kernel. Beyond that, an archive may not use a link that it has brought
itself as a directory: nobody needs this but attackers.
"""

from __future__ import annotations

import bz2
import calendar
import contextlib
import gzip
import lzma
import os
import shutil
import stat
import sys
import tarfile
import zipfile
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Final, cast

from manor.kernel import rooted_paths
from manor.kernel.files import remove_tree
from manor.vagga.errors import PreparationError, warn

ATTRIBUTE: Final = "SCHILY.xattr."
WHITEOUT: Final = ".wh."  # of OCI layers: `.wh.NAME` removes NAME, `.wh..wh..opq` all that was in the directory before
OPAQUE: Final = ".wh..wh..opq"
Member = tuple[tarfile.TarInfo, IO[bytes] | None]


def unpack(
    archive: Path, root: Path, path: str = "/", *, subdir: str = "", keep_owners: bool = False, whiteouts: bool = False
) -> int:
    """Unpack below a path of the root; the time of the newest file, in seconds since 1970.

    Args:
        subdir: only what is below this directory of the archive, which is stripped.
        keep_owners: else all belongs to root.
        whiteouts: it is a layer of an OCI image.
    """
    unpacking = _Extractor(root, path, subdir=subdir, keep_owners=keep_owners, whiteouts=whiteouts)
    with open(archive, "rb") as file:
        try:
            for member, content in _members(file):
                inner = _inner_name(member.name, subdir)
                if inner is not None:
                    unpacking.put(member, inner, content)
        except _corruption_errors() as error:
            if isinstance(error, OSError) and error.errno is not None:
                raise  # of the file system
            raise PreparationError(f"{archive.name} is no whole archive: {error}; fetch it again") from error
    if subdir and not unpacking.count:
        raise PreparationError(f"nothing in the archive lies below `{subdir}`; correct `subdir`")
    unpacking.finish()
    return unpacking.newest


class _Extractor:
    def __init__(self, root: Path, path: str, *, subdir: str, keep_owners: bool, whiteouts: bool) -> None:
        self.newest = 0
        self.count = 0
        self._top = rooted_paths.make_directories_inside(root, path)
        self._root = root
        self._path = path.rstrip("/")
        self._subdir = subdir
        self._keep_owners = keep_owners
        self._whiteouts = whiteouts
        self._links: set[str] = set()
        self._brought: set[str] = set()
        self._directories: list[tuple[str, int]] = []
        self._parent: tuple[str, int] = ("", os.dup(self._top))

    def put(self, member: tarfile.TarInfo, name: str, content: IO[bytes] | None) -> None:
        """One entry; `name` is relative to the destination, empty for that itself."""
        self.count += 1
        if not name:
            self._set_metadata(member, ".", self._top)
            return
        above, _, last = name.rpartition("/")
        if not self._whiteouts and any(above == link or above.startswith(f"{link}/") for link in self._links):
            raise PreparationError(
                f"the archive's `{name}` lies behind a link that it has brought itself; do not use it"
            )
        parent = self._open_parent(above)
        if self._whiteouts and last.startswith(WHITEOUT):
            self._remove(parent, above, last)
            return
        self._brought.add(name)
        if member.isdir():
            self._directories.append((name, int(member.mtime)))
            directory = self._directory(name, last, parent)
            self._set_metadata(member, ".", directory)
            os.close(directory)
        elif member.isreg():
            self._remove_existing(parent, last)
            fd = os.open(last, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600, dir_fd=parent)
            with open(fd, "wb") as file:
                shutil.copyfileobj(cast("IO[bytes]", content), file, 1 << 20)
            self._set_metadata(member, last, parent)
        elif member.issym():
            self._remove_existing(parent, last)
            os.symlink(member.linkname, last, dir_fd=parent)
            self._links.add(name)
            self._set_metadata(member, last, parent)
        elif member.islnk():
            self._link(member, last, parent)
        elif member.isfifo():
            self._remove_existing(parent, last)
            os.mkfifo(last, 0o600, dir_fd=parent)
            self._set_metadata(member, last, parent)
        elif name.partition("/")[0] != "dev":
            warn(f"the device `{name}` of an archive is left out")

    def finish(self) -> None:
        """Directories get their times when nothing comes into them any more."""
        for name, seconds in reversed(self._directories):
            with contextlib.suppress(OSError):
                fd = rooted_paths.open_inside(self._root, f"{self._path}/{name}", os.O_PATH)
                os.utime(f"/proc/self/fd/{fd}", (seconds, seconds))
                os.close(fd)
        os.close(self._parent[1])
        os.close(self._top)

    def _open_parent(self, above: str) -> int:
        if above != self._parent[0]:
            os.close(self._parent[1])
            self._parent = (above, rooted_paths.make_directories_inside(self._root, f"{self._path}/{above}"))
        return self._parent[1]

    def _directory(self, name: str, last: str, parent: int) -> int:
        """One that is there, perhaps behind a link as /lib is, or a new one."""
        with contextlib.suppress(OSError):
            return rooted_paths.open_inside(self._root, f"{self._path}/{name}", os.O_PATH | os.O_DIRECTORY)
        self._remove_existing(parent, last)
        os.mkdir(last, 0o700, dir_fd=parent)
        return rooted_paths.open_beneath_no_symlinks(parent, last, os.O_PATH | os.O_DIRECTORY)

    def _remove_existing(self, parent: int, name: str) -> None:
        with contextlib.suppress(FileNotFoundError):
            is_directory = stat.S_ISDIR(os.stat(name, dir_fd=parent, follow_symlinks=False).st_mode)
            if is_directory and not self._whiteouts:
                raise PreparationError(f"cannot unpack `{name}`: a directory is in the way")
            remove_tree(name, dir_fd=parent)

    def _link(self, member: tarfile.TarInfo, last: str, parent: int) -> None:
        target = _inner_name(member.linkname, self._subdir)
        self._remove_existing(parent, last)
        try:
            with rooted_paths.open_parent_inside(self._root, f"{self._path}/{target}") as (directory, name):
                os.link(name, last, src_dir_fd=directory, dst_dir_fd=parent, follow_symlinks=False)
        except OSError as error:
            raise PreparationError(f"the archive links to `{target}`, which is not there: {error.strerror}") from error

    def _remove(self, parent: int, above: str, last: str) -> None:
        names = [last.removeprefix(WHITEOUT)]
        if last == OPAQUE:
            with contextlib.ExitStack() as held:
                held.callback(os.close, readable := os.open(".", os.O_RDONLY | os.O_DIRECTORY, dir_fd=parent))
                names = [n for n in os.listdir(readable) if (f"{above}/{n}" if above else n) not in self._brought]
        for name in names:
            remove_tree(name, dir_fd=parent)

    def _set_metadata(self, member: tarfile.TarInfo, name: str, parent: int) -> None:
        """Owner, mode, attributes, time."""
        owner = (member.uid, member.gid) if self._keep_owners else (0, 0)
        try:
            os.chown(name, *owner, dir_fd=parent, follow_symlinks=False)
        except OSError:
            text = f"the owner {owner[0]}:{owner[1]} of `{member.name}` is not mapped; add it to `uids`, `gids`"
            raise PreparationError(text) from None
        if not member.issym():
            os.chmod(name, member.mode & 0o7777, dir_fd=parent)
            for key, value in member.pax_headers.items():
                if key.startswith(ATTRIBUTE):
                    with contextlib.suppress(OSError):  # those of other security modules are not for here
                        content = value.encode("utf-8", "surrogateescape")
                        os.setxattr(f"/proc/self/fd/{parent}/{name}", key.removeprefix(ATTRIBUTE), content)
        seconds = int(member.mtime)
        os.utime(name, (seconds, seconds), dir_fd=parent, follow_symlinks=False)
        self.newest = max(self.newest, seconds)


def _corruption_errors() -> tuple[type[Exception], ...]:
    """What the ways of packing raise: each has its own."""
    known = (tarfile.TarError, zipfile.BadZipFile, EOFError, lzma.LZMAError, zlib.error, RuntimeError, OSError)
    zstandard = sys.modules.get("zstandard")
    return (*known, zstandard.ZstdError) if zstandard else known


def _inner_name(name: str, subdir: str) -> str | None:
    """Relative to what is unpacked; None if it is not below `subdir`."""
    if name.startswith("/") or ".." in name.split("/"):
        raise PreparationError(f"the archive's `{name}` leads out of it; do not use this archive")
    words = [word for word in name.split("/") if word not in ("", ".")]
    wanted = [word for word in subdir.split("/") if word not in ("", ".")]
    return "/".join(words[len(wanted) :]) if words[: len(wanted)] == wanted else None


def _members(file: IO[bytes]) -> Iterator[Member]:
    """By what the content begins with, whatever the name says."""
    magic = file.read(6)
    file.seek(0)
    if magic.startswith(b"PK"):
        yield from _zip_members(file)
        return
    stream: IO[bytes] = file
    if magic.startswith(b"\x1f\x8b"):
        stream = cast("IO[bytes]", gzip.GzipFile(fileobj=file))
    elif magic.startswith(b"\xfd7zXZ\0"):
        stream = cast("IO[bytes]", lzma.open(file))  # noqa: SIM115
    elif magic.startswith(b"BZh"):
        stream = cast("IO[bytes]", bz2.BZ2File(file))
    elif magic.startswith(b"\x28\xb5\x2f\xfd"):
        import zstandard

        stream = cast("IO[bytes]", zstandard.ZstdDecompressor().stream_reader(file, read_across_frames=True))
    with tarfile.open(fileobj=stream, mode="r|") as archive:
        for member in archive:
            yield member, archive.extractfile(member) if member.isreg() else None
    while stream.read(1 << 20):  # sums stand at the very end
        pass


def _zip_members(file: IO[bytes]) -> Iterator[Member]:
    with zipfile.ZipFile(file) as archive:
        for entry in archive.infolist():
            member = tarfile.TarInfo(entry.filename.rstrip("/"))
            mode = entry.external_attr >> 16
            member.mode = stat.S_IMODE(mode) or (0o755 if entry.is_dir() else 0o644)
            member.mtime = calendar.timegm((*entry.date_time, 0, 0, 0))
            if entry.is_dir():
                member.type = tarfile.DIRTYPE
                yield member, None
            elif stat.S_ISLNK(mode):
                member.type, member.linkname = tarfile.SYMTYPE, archive.read(entry).decode()
                yield member, None
            else:
                with archive.open(entry) as content:
                    yield member, content
