"""Extract tar and zip archives and OCI image layers into a root, safely.

The kernel resolves every parent directory inside the root. A plain archive also may not write through a symlink that
it has created. Layers follow layer.md of the OCI image specification.
"""

from __future__ import annotations

import bz2
import calendar
import contextlib
import gzip
import hashlib
import itertools
import lzma
import os
import stat
import sys
import tarfile
import zipfile
import zlib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import IO, Final, Self, cast

from manor.host.kernel import rooted_paths
from manor.host.kernel.files import remove_tree
from manor.host.kernel.holes import write_sparse
from manor.vagga.errors import PreparationError, warn

ATTRIBUTE: Final = "SCHILY.xattr."
WHITEOUT: Final = ".wh."  # in OCI layers `.wh.NAME` hides NAME, and `.wh..wh..opq` a directory's lower content
OPAQUE: Final = ".wh..wh..opq"
ZIP_UNIX: Final = 3  # "version made by" in a zip entry
_GZIP_ERRORS: Final = (gzip.BadGzipFile, EOFError, zlib.error)
_ID_MAX: Final = 65_535
_NOBODY: Final = 65_534
Member = tuple[tarfile.TarInfo, IO[bytes] | None]


class CorruptArchive(PreparationError):
    """An archive is truncated or cannot be decoded."""

    def __init__(self, name: str, cause: object) -> None:
        super().__init__(f"{name} is corrupt or truncated: {cause}; fetch it again")
        self.cause = str(cause)


def unpack(
    archive: Path,
    root: Path,
    path: str = "/",
    *,
    subdir: str = "",
    keep_owners: bool = False,
    whiteouts: bool = False,
    only: Sequence[tarfile.TarInfo] | None = None,
) -> int:
    """Extract an archive to `path` in the root, and return its newest modification time.

    Args:
        subdir: extract only this directory of the archive, without the prefix.
        keep_owners: otherwise everything belongs to root.
        whiteouts: the archive is an OCI layer.
        only: extract these of `list_members`.
    """
    unpacking = _Extractor(root, path, subdir=subdir, keep_owners=keep_owners, whiteouts=whiteouts)
    with open(archive, "rb") as file:
        try:
            for member, content in _members(file) if only is None else _chosen_members(file, only):
                inner = _inner_name(member.name.lstrip("/") if whiteouts else member.name, subdir)
                if inner is not None:
                    unpacking.put(member, inner, content)
        except NotImplementedError as error:  # such as Deflate64, which Windows uses for large zip files
            raise PreparationError(f"{archive.name}: {error}; repack it with ordinary deflate") from error
        except _corruption_errors() as error:
            if isinstance(error, OSError) and error.errno is not None:
                raise  # a file system error, not corruption
            raise CorruptArchive(archive.name, error) from error
    if subdir and not unpacking.count:
        raise PreparationError(f"nothing in the archive is below `{subdir}`; correct `subdir`")
    unpacking.finish()
    return unpacking.newest


def is_tar(path: Path) -> bool:
    """Return whether a file begins as a tar archive with a member, compressed or not."""
    with open(path, "rb") as file:
        try:
            return next(_tar_members(file), None) is not None
        except _corruption_errors():
            return False


def list_members(archive: Path, *, is_gzipped: bool = False) -> list[tarfile.TarInfo] | None:
    """Return the members of a tar file. None if it is damaged, or compressed in another way than stated."""
    try:
        with tarfile.open(archive, "r:gz" if is_gzipped else "r:", tarinfo=_StrictHeader) as opened:
            return opened.getmembers()
    except (tarfile.TarError, *_GZIP_ERRORS):
        return None


def sha256_of_gunzipped(archive: Path) -> str | None:
    """Return the digest of a gzip file's content, or None if it is damaged."""
    try:
        with gzip.open(archive) as content:
            return hashlib.file_digest(content, "sha256").hexdigest()
    except _GZIP_ERRORS:
        return None


def _chosen_members(file: IO[bytes], members: Sequence[tarfile.TarInfo]) -> Iterator[Member]:
    with tarfile.open(fileobj=file) as archive:
        for member in members:
            yield member, archive.extractfile(member) if member.isreg() else None


class _StrictHeader(tarfile.TarInfo):
    """tarfile takes a corrupt header for the end of the archive, which would silently drop the remaining files."""

    @classmethod
    def fromtarfile(cls, archive: tarfile.TarFile) -> Self:
        try:
            return super().fromtarfile(archive)
        except (tarfile.InvalidHeaderError, tarfile.TruncatedHeaderError) as error:  # type: ignore[attr-defined]
            raise tarfile.ReadError(str(error)) from None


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
        self._added: set[str] = set()  # paths of this layer, which its own whiteouts never hide
        self._directories: list[tuple[str, int]] = []
        self._parent: tuple[str, int] = ("", os.dup(self._top))

    def put(self, member: tarfile.TarInfo, name: str, content: IO[bytes] | None) -> None:
        """Extract one member. `name` is relative to the destination, and empty for the destination itself."""
        self.count += 1
        if not name:
            self._set_metadata(member, ".", self._top)
            return
        above, _, last = name.rpartition("/")
        if not self._whiteouts and not self._links.isdisjoint(_lineage(above)):
            raise PreparationError(
                f"the archive's `{name}` is below one of its own symlinks, which is unsafe; repack it"
            )
        if self._whiteouts and f"/{WHITEOUT}" in f"/{name}":
            if f"/{WHITEOUT}" not in f"/{above}":  # else AUFS bookkeeping, such as .wh..wh.plnk/
                self._apply_whiteout(above, last)
            return
        parent = self._open_parent(above)
        self._added.add(name)
        if member.isdir():
            self._directories.append((name, int(member.mtime)))
            directory = self._directory(name, last, parent)
            self._set_metadata(member, ".", directory)
            os.close(directory)
        elif member.isreg():
            self._remove_existing(parent, last)
            fd = os.open(last, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600, dir_fd=parent)
            with open(fd, "wb") as file:
                write_sparse(cast("IO[bytes]", content), file)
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
            warn(f"the device `{name}` in an archive is skipped")

    def finish(self) -> None:
        """Set the directories' times, now that nothing more is written to them."""
        for name, seconds in reversed(self._directories):
            with contextlib.suppress(OSError):
                fd = rooted_paths.open_inside(self._root, f"{self._path}/{name}", os.O_PATH)
                os.utime(f"/proc/self/fd/{fd}", (seconds, seconds))
                os.close(fd)
        os.close(self._parent[1])
        os.close(self._top)

    def _open_parent(self, above: str) -> int:
        if above != self._parent[0]:
            self._added.update(_lineage(above))
            try:
                fd = rooted_paths.make_directories_inside(self._root, f"{self._path}/{above}")
            except (NotADirectoryError, FileNotFoundError):  # a file or a dangling symlink is in the way
                if not self._whiteouts:
                    raise
                fd = self._real_directories(above)
            os.close(self._parent[1])
            self._parent = (above, fd)
        return self._parent[1]

    def _real_directories(self, path: str) -> int:
        """Open a directory that a layer implies without listing it, replacing lower files and symlinks on the way."""
        fd = os.dup(self._top)
        for name in _lineage(path):
            parent, fd = fd, self._directory(name, os.path.basename(name), fd)
            os.close(parent)
            self._added.add(name)
        return fd

    def _directory(self, name: str, last: str, parent: int) -> int:
        """Open or create a directory. A layer replaces a symlink there; a plain archive follows it, as for /lib."""
        flags = os.O_PATH | os.O_DIRECTORY
        with contextlib.suppress(OSError):
            if self._whiteouts:
                return rooted_paths.open_beneath_no_symlinks(parent, last, flags)
            return rooted_paths.open_inside(self._root, f"{self._path}/{name}", flags)
        self._remove_existing(parent, last)
        return rooted_paths.make_directories_inside(parent, last)

    def _remove_existing(self, parent: int, name: str) -> None:
        with contextlib.suppress(FileNotFoundError):
            if _is_directory(parent, name) and not self._whiteouts:
                raise PreparationError(f"cannot unpack `{name}`: a directory is in the way")
            remove_tree(name, dir_fd=parent)

    def _link(self, member: tarfile.TarInfo, last: str, parent: int) -> None:
        target = _inner_name(member.linkname.lstrip("/") if self._whiteouts else member.linkname, self._subdir)
        if target == _inner_name(member.name.lstrip("/"), self._subdir):
            return  # tar writes a file that it is given twice as a link to itself
        self._remove_existing(parent, last)
        try:
            with rooted_paths.open_parent_inside(self._root, f"{self._path}/{target}") as (directory, name):
                os.link(name, last, src_dir_fd=directory, dst_dir_fd=parent, follow_symlinks=False)
        except OSError as error:
            raise PreparationError(f"the archive links to `{target}`, which is not there: {error.strerror}") from error

    def _apply_whiteout(self, above: str, last: str) -> None:
        """Delete what lower layers have at a path, wherever the marker stands in this layer, following no symlink."""
        hidden = last.removeprefix(WHITEOUT)
        if hidden in ("", ".", ".."):
            raise tarfile.TarError(f"the whiteout `{above}/{last}` names no file")
        self._open_parent("")  # the cached parent may be about to be replaced
        os.close(self._real_directories(above))
        pending = [(above, None if last == OPAQUE else [hidden])]
        while pending:
            directory, names = pending.pop()
            fd = rooted_paths.open_beneath_no_symlinks(self._top, directory or ".", os.O_RDONLY | os.O_DIRECTORY)
            try:
                for name in names or os.listdir(fd):
                    path = os.path.join(directory, name)
                    if path not in self._added:
                        remove_tree(name, dir_fd=fd)
                    elif os.access(name, os.F_OK, dir_fd=fd, follow_symlinks=False) and _is_directory(fd, name):
                        pending.append((path, None))
            finally:
                os.close(fd)

    def _set_metadata(self, member: tarfile.TarInfo, name: str, parent: int) -> None:
        """Set owner, mode, extended attributes and modification time."""
        owner = (member.uid, member.gid) if self._keep_owners else (0, 0)
        if not _change_owner(parent, name, *owner):
            text = f"the owner {owner[0]}:{owner[1]} of `{member.name}` is not mapped; add it to `uids`, `gids`"
            raise PreparationError(text) from None
        if not member.issym():
            os.chmod(name, member.mode & 0o7777, dir_fd=parent)
            for key, value in member.pax_headers.items():
                if key.startswith(ATTRIBUTE):
                    with contextlib.suppress(OSError):  # such as SELinux labels
                        content = value.encode("utf-8", "surrogateescape")
                        os.setxattr(f"/proc/self/fd/{parent}/{name}", key.removeprefix(ATTRIBUTE), content)
        seconds = int(member.mtime)
        os.utime(name, (seconds, seconds), dir_fd=parent, follow_symlinks=False)
        self.newest = max(self.newest, seconds)


def _change_owner(parent: int, name: str, uid: int, gid: int) -> bool:
    """Return False if an id is not mapped. One that no node could map becomes `nobody`, as the kernel would show it."""
    with contextlib.suppress(OSError, OverflowError):
        os.chown(name, uid, gid, dir_fd=parent, follow_symlinks=False)
        return True
    if max(uid, gid) <= _ID_MAX:
        return False
    warn(f"an image has files of users or groups above {_ID_MAX}; they now belong to {_NOBODY} (nobody)")
    return _change_owner(parent, name, uid if uid <= _ID_MAX else _NOBODY, gid if gid <= _ID_MAX else _NOBODY)


def _is_directory(parent: int, name: str) -> bool:
    return stat.S_ISDIR(os.lstat(name, dir_fd=parent).st_mode)


def _lineage(path: str) -> Iterator[str]:
    """`a/b/c` -> `a`, `a/b`, `a/b/c`."""
    return itertools.accumulate(filter(None, path.split("/")), lambda above, name: f"{above}/{name}")


def _corruption_errors() -> tuple[type[Exception], ...]:
    """Return the exceptions that the decompressors raise for corrupt input."""
    known = (tarfile.TarError, zipfile.BadZipFile, EOFError, lzma.LZMAError, zlib.error, RuntimeError, OSError)
    zstandard = sys.modules.get("zstandard")
    return (*known, zstandard.ZstdError) if zstandard else known


def _inner_name(name: str, subdir: str) -> str | None:
    """Return a member's path relative to `subdir`, or None if it is outside."""
    if name.startswith("/") or ".." in name.split("/"):
        raise PreparationError(f"the archive's `{name}` leads out of it; do not use this archive")
    words = [word for word in name.split("/") if word not in ("", ".")]
    wanted = [word for word in subdir.split("/") if word not in ("", ".")]
    return "/".join(words[len(wanted) :]) if words[: len(wanted)] == wanted else None


def _members(file: IO[bytes]) -> Iterator[Member]:
    """Iterate over an archive, detecting its format by content."""
    magic = file.read(6)
    file.seek(0)
    if magic.startswith((b"PK\x03\x04", b"PK\x05\x06", b"PK\x07\x08")):
        return _zip_members(file)
    return _tar_members(file)


def _tar_members(file: IO[bytes]) -> Iterator[Member]:
    magic = file.read(6)
    file.seek(0)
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
    with tarfile.open(fileobj=stream, mode="r|", tarinfo=_StrictHeader) as archive:
        for member in archive:
            yield member, archive.extractfile(member) if member.isreg() else None
    while stream.read(1 << 20):  # the checksum is at the very end
        pass


def _zip_members(file: IO[bytes]) -> Iterator[Member]:
    with zipfile.ZipFile(file) as archive:
        for entry in archive.infolist():
            mode = entry.external_attr >> 16
            if entry.create_system != ZIP_UNIX:  # Windows tools write backslashes, and modes of 0666 or 0777 if any
                entry.filename, mode = entry.filename.replace("\\", "/"), mode & ~0o022
            member = tarfile.TarInfo(entry.filename.rstrip("/"))
            member.mode = stat.S_IMODE(mode) or (0o755 if entry.is_dir() else 0o644)
            with contextlib.suppress(ValueError):  # some tools leave the date at zero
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
