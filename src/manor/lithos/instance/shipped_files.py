"""Update the files that a release ships in a directory to which a service may also write.

A three-way merge of what was shipped before, what is shipped now, and what the directory holds. A file that the service
has created or changed is never replaced or deleted. Containers may be using the directory, so no symlink is followed.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import os
import posixpath
import shutil
import stat
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Literal

import msgspec

from manor.kernel.file_systems import sync_file_system
from manor.kernel.files import remove_tree
from manor.kernel.rooted_paths import open_beneath_no_symlinks
from manor.lithos.instance.own_ids import closing_fd

_NOT_THERE: Final = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)


class Entry(msgspec.Struct, frozen=True, array_like=True):
    """A shipped file. `content` is a file's SHA-256 or a symlink's target."""

    kind: Literal["directory", "file", "executable", "symlink"]
    content: str = ""
    size: int = 0
    mtime_ns: int = 0

    @property
    def is_file(self) -> bool:
        return self.kind in ("file", "executable")

    def is_same(self, other: Entry | None) -> bool:
        return other is not None and (self.kind, self.content) == (other.kind, other.content)


Listing = dict[str, Entry]  # by relative path, parents first


def list_tree(top: int) -> Listing:
    """Hash the directories, files and symlinks below a directory."""
    entries = {path: _read_entry(top, path) for path, _ in _walk(top)}
    return {path: entry for path, entry in sorted(entries.items()) if entry is not None}


def has_changes(top: int, shipped: Mapping[str, Entry], ignored: Collection[str]) -> bool:
    """Whether anything but the `ignored` paths was created, written or deleted. Owners and modes do not count."""
    found = 0
    for path, status in _walk(top):
        if path in shipped:
            found += 1
            if not _looks_untouched(shipped[path], status):
                return True
        elif path not in ignored:
            return True
    return found < len(shipped)


def give_to(top: int, paths: Collection[str], owner: tuple[int, int]) -> None:
    """Change the owner of the directory, and of those paths in it, where they belong to root."""
    for path in (".", *paths):
        with _opened(top, path) as fd:
            if fd is not None and os.fstat(fd).st_uid == 0:
                os.chown(f"/proc/self/fd/{fd}", *owner)


@dataclass
class Update:
    """One merge from `source` into `target`, through the directory `scratch` on the same filesystem.

    Running it again completes an interrupted merge.
    """

    source: int
    target: int
    scratch: Path
    owner: tuple[int, int]
    kept: list[str] = field(default_factory=list)  # shipped files of which the service's version stays

    def run(self, before: Listing, wanted: Listing) -> Listing:
        """Return the `before` of the next update. Raises OSError."""
        unchanged = {path: before[path] for path, entry in wanted.items() if entry.is_same(before.get(path))}
        if len(unchanged) == len(wanted) == len(before):
            return before
        changed = [path for path, entry in wanted.items() if path not in unchanged or entry.kind == "directory"]
        remove_tree(self.scratch)
        self.scratch.mkdir()
        for number, path in enumerate(changed):
            self._stage(path, wanted[path], self.scratch / str(number))
        sync_file_system(self.scratch)  # a file that a power loss has truncated would pass for the service's own
        for path in reversed(before):
            if path not in wanted or (wanted[path].kind == "directory") != (before[path].kind == "directory"):
                self._remove(path, before[path])
        for number, path in enumerate(changed):
            self._install(path, before.get(path), wanted[path], self.scratch / str(number))
        remove_tree(self.scratch)
        sync_file_system(self.scratch.parent)
        return wanted | unchanged

    def _stage(self, path: str, entry: Entry, staged: Path) -> None:
        if entry.kind == "symlink":
            staged.symlink_to(entry.content)
        elif entry.kind == "directory":
            staged.mkdir()
        else:
            with closing_fd(open_beneath_no_symlinks(self.source, path, os.O_PATH)) as fd:
                shutil.copyfile(f"/proc/self/fd/{fd}", staged)
        os.chown(staged, *self.owner, follow_symlinks=False)
        if entry.kind != "symlink":
            staged.chmod(0o644 if entry.kind == "file" else 0o755)
        os.utime(staged, ns=(entry.mtime_ns, entry.mtime_ns), follow_symlinks=False)

    def _remove(self, path: str, shipped: Entry) -> None:
        with _opened(self.target, posixpath.dirname(path) or ".") as parent:
            if parent is None or not _has_content(_read_entry(self.target, path), shipped):
                return
            if shipped.kind != "directory":
                os.unlink(posixpath.basename(path), dir_fd=parent)
                return
            with contextlib.suppress(OSError):  # it holds files of the service
                os.rmdir(posixpath.basename(path), dir_fd=parent)

    def _install(self, path: str, before: Entry | None, wanted: Entry, staged: Path) -> None:
        present = _read_entry(self.target, path)
        if present is not None and present.kind == wanted.kind == "directory":
            return
        is_replaceable = present is None or (
            present.kind != "directory" and (_has_content(present, before) or _has_content(present, wanted))
        )
        with _opened(self.target, posixpath.dirname(path) or ".") as parent:
            if is_replaceable and parent is not None and os.path.isdir(parent):
                os.rename(staged, posixpath.basename(path), dst_dir_fd=parent)
            else:
                self.kept.append(path)


def _has_content(present: Entry | None, shipped: Entry | None) -> bool:
    """As `is_same`, but an entrypoint may have run chmod."""
    if present is None or shipped is None:
        return False
    return present.content == shipped.content and (present.kind == shipped.kind or present.is_file == shipped.is_file)


def _looks_untouched(shipped: Entry, status: os.stat_result) -> bool:
    if shipped.kind == "directory":
        return stat.S_ISDIR(status.st_mode)
    return (status.st_size, status.st_mtime_ns) == (shipped.size, shipped.mtime_ns)


def _read_entry(top: int, path: str) -> Entry | None:
    """None if it is missing, or is a socket, pipe or device."""
    with _opened(top, path) as fd:
        if fd is None:
            return None
        status = os.fstat(fd)
        if stat.S_ISDIR(status.st_mode):
            return Entry("directory", mtime_ns=status.st_mtime_ns)
        if stat.S_ISLNK(status.st_mode):
            return Entry("symlink", os.readlink("", dir_fd=fd), status.st_size, status.st_mtime_ns)
        if not stat.S_ISREG(status.st_mode):
            return None
        with open(f"/proc/self/fd/{fd}", "rb", buffering=0) as file:
            digest = hashlib.file_digest(file, "sha256").hexdigest()
        return Entry("executable" if status.st_mode & 0o100 else "file", digest, status.st_size, status.st_mtime_ns)


def _walk(top: int) -> Iterator[tuple[str, os.stat_result]]:
    waiting = [""]
    while waiting:
        prefix = waiting.pop()
        with closing_fd(open_beneath_no_symlinks(top, prefix or ".", os.O_RDONLY | os.O_DIRECTORY)) as directory:
            for name in os.listdir(directory):
                status = os.lstat(name, dir_fd=directory)
                if stat.S_ISDIR(status.st_mode):
                    waiting.append(f"{prefix}{name}/")
                yield prefix + name, status


@contextlib.contextmanager
def _opened(top: int, path: str) -> Iterator[int | None]:
    """An O_PATH descriptor, or None if the path is missing or leads through a symlink."""
    try:
        fd = open_beneath_no_symlinks(top, path, os.O_PATH | os.O_NOFOLLOW)
    except OSError as error:
        if error.errno not in _NOT_THERE:
            raise
        yield None
        return
    with closing_fd(fd):
        yield fd
