"""Update the files that a release ships in a directory to which a service may also write.

A three-way merge of what was shipped before, what is shipped now, and what the directory holds:

- A file that the service has created or changed is never replaced or deleted.
- A file that it has deleted stays deleted.
- A replaced file keeps its mode and owner, unless the release changes the mode.
- Once it has written anything, no file of an existing database is replaced, deleted or added,
- a file that the checkout may merely lack is not deleted,
- and every other file that is replaced or deleted is set aside.

Containers may be using the directory, so no symlink is followed.

The files are copied, not overlaid: several containers share the directory, and overlays cannot share an upper layer.
"""

from __future__ import annotations

import abc
import contextlib
import hashlib
import os
import posixpath
import shutil
import stat
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from manor.host.kernel.file_systems import sync_file_system
from manor.host.kernel.files import closing_fd, remove_tree
from manor.host.kernel.live_tree import opened_path, walk_tree
from manor.host.kernel.rooted_paths import open_beneath_no_symlinks
from manor.host.lithos_files.shipped_updates import Entry, ShippedFiles
from manor.lithos.instance.database_files import Databases, is_open_in_wal_mode, marks_database_directory
from manor.lithos.instance.shipped_marks import ShippedMarks
from manor.model.file_attributes import Attributes


def list_tree(top: int) -> ShippedFiles:
    """Hash the directories, files and symlinks below a directory."""
    entries = {path: read_entry(top, path) for path, _ in walk_tree(top)}
    return {path: entry for path, entry in sorted(entries.items()) if entry is not None}


def has_changes(top: int, shipped: Mapping[str, Entry], ignored: Collection[str]) -> bool:
    """Return whether anything but the `ignored` paths was created, written or deleted.

    Owners and modes do not count.
    """
    found = 0
    for path, status in walk_tree(top):
        if path in shipped:
            found += 1
            if not _looks_untouched(shipped[path], status):
                return True
        elif path not in ignored:
            return True
    if len(shipped) == 1 and is_open_in_wal_mode(top, *shipped):  # mounted by itself, so its journal is elsewhere
        return True
    return found < len(shipped)


def give_to(top: int, paths: Collection[str], owner: tuple[int, int]) -> None:
    """Change the owner of those paths in a directory that belong to root."""
    for path in paths:
        with opened_path(top, path) as fd:
            if fd is not None and os.fstat(fd).st_uid == 0:
                os.chown(f"/proc/self/fd/{fd}", *owner)


def change_attributes(top: int, before: Mapping[str, Attributes], wanted: Mapping[str, Attributes]) -> None:
    """Close or open the entries whose own mode a release changes, also those that the service has edited.

    An entry that was opened for another user stays so, because git stores neither that mode nor the owner.
    """
    closed = {path for path, attributes in before.items() if not attributes.mode & stat.S_IROTH}
    for path in sorted(path for path in {*closed, *wanted} if before.get(path) != wanted.get(path)):
        with opened_path(top, path) as fd:
            if fd is None or not (os.path.isfile(fd) or os.path.isdir(fd)):
                continue
            directory = os.fstat(top)
            mode = 0o755 if os.fstat(fd).st_mode & stat.S_IXUSR else 0o644
            _apply(f"/proc/self/fd/{fd}", wanted.get(path) or Attributes(mode, directory.st_uid, directory.st_gid))


def _apply(path: str | Path, attributes: Attributes) -> None:
    os.chown(path, attributes.uid, attributes.gid)
    os.chmod(path, attributes.mode & 0o777)


def mark_as_shipped(top: int, shipped: Mapping[str, Entry]) -> None:
    ShippedMarks(top).add(shipped, (path for path, entry in shipped.items() if entry.kind == "directory"))


@dataclass(kw_only=True)
class Merge(abc.ABC):
    """Decides which changes of a release apply to the directory `target`. A subclass makes or predicts them."""

    target: int
    kept: list[str] = field(default_factory=list)  # shipped files of which the service's version stays
    blocked: list[str] = field(default_factory=list)  # those of `kept` that are a directory on one side only
    is_written: bool = False  # known beforehand; otherwise the merge checks
    databases: set[str] = field(default_factory=set)  # those whose changes were skipped
    removable: Collection[str] | None = None  # the paths of `before` that a release deletes by lacking them; None: all
    left: ShippedFiles = field(default_factory=dict)  # shipped once, and left in place since; the merge adds to it

    @abc.abstractmethod
    def _delete(self, path: str, shipped: Entry) -> None:
        """Delete a shipped path with its mark. A directory stays if it holds anything."""

    @abc.abstractmethod
    def _put(self, path: str, before: Entry | None, wanted: Entry, *, replaces: bool) -> bool:
        """Install a path, and return whether its directory exists."""

    def _read(self, path: str) -> Entry | None:
        return read_entry(self.target, path)

    def _has_marks_in(self, directory: str) -> bool:
        return ShippedMarks(self.target).has_any_in(directory)

    def _merge(self, before: ShippedFiles, wanted: ShippedFiles) -> None:
        changed = _to_install(before, wanted)
        removed = [path for path in reversed(before) if _must_be_removed(before[path], wanted.get(path))]
        if self.is_written:
            removed = self._without_lacking(removed, before, wanted)
        protected = self._protect_databases([*removed, *changed], before, wanted) if self.is_written else set()
        for path in removed:
            if path not in protected:
                self._remove(path, before[path], wanted.get(path))
        for path in changed:
            if path in protected:
                continue
            if not self._was_deleted(path, before, wanted[path]):
                self._install(path, before.get(path) or self.left.get(path), wanted[path])
            elif wanted[path].kind != "directory":
                self.kept.append(path)
        self.left = {path: entry for path, entry in self.left.items() if path not in wanted}

    def _remove(self, path: str, shipped: Entry, successor: Entry | None) -> None:
        if (present := self._read(path)) is None:
            return
        if not _has_content(present, shipped):
            # With a successor, `_install` decides.
            if successor is None:
                self.kept.append(path)
        # The marks in a directory tell what must stay deleted.
        elif not (self.is_written and successor is None and self._has_marks_in(path)):
            self._delete(path, shipped)

    def _install(self, path: str, before: Entry | None, wanted: Entry) -> None:
        present = self._read(path)
        # An equal file is left alone, because the service may have it open.
        if wanted.is_same(present) and (self.is_written or wanted.kind == "directory"):
            return
        is_replaceable = present is None or self._is_replaceable(path, present, before, wanted)
        if not (is_replaceable and self._put(path, before, wanted, replaces=present is not None)):
            self.kept.append(path)
            if present is not None and _must_be_removed(present, wanted):
                self.blocked.append(path)

    def _without_lacking(self, removed: list[str], before: ShippedFiles, wanted: ShippedFiles) -> list[str]:
        """Return the paths that the release really deletes or replaces, and add the others to `left`."""
        if self.removable is None:
            return removed
        lacking = {path: before[path] for path in removed if path not in wanted and path not in self.removable}
        self.left = self.left | lacking
        return [path for path in removed if path not in lacking]

    def _was_deleted(self, path: str, before: ShippedFiles, wanted: Entry) -> bool:
        """Return whether the service has deleted a shipped path, here or where this directory was copied from."""
        if not self.is_written or not self._holds(path, None):
            return False
        if path in before:
            return not _must_be_removed(before[path], wanted)
        return path in self.left or ShippedMarks(self.target).has(path, if_unknown=not before)

    def _holds(self, path: str, entry: Entry | None) -> bool:
        with opened_path(self.target, path) as fd:
            if fd is None or entry is None:
                return fd is None and entry is None
            if entry.is_file and os.fstat(fd).st_size != entry.size:  # spares hashing a large database
                return False
        return _has_content(read_entry(self.target, path), entry)

    def _protect_databases(self, paths: list[str], before: ShippedFiles, wanted: ShippedFiles) -> set[str]:
        """Return the paths that belong to databases, and add those databases that the release would change."""
        databases = Databases(self.target)
        protected = {path: database for path in paths if (database := databases.containing(path)) is not None}
        for path, database in protected.items():
            is_unchanged = path in wanted and wanted[path].is_same(before.get(path))
            if not is_unchanged and database not in self.databases and not self._holds(path, wanted.get(path)):
                self.databases.add(database)
        return set(protected)

    def _is_replaceable(self, path: str, present: Entry, before: Entry | None, wanted: Entry) -> bool:
        """Return whether replacing a file undoes no edit of the service."""
        if before is None and ShippedMarks(self.target).has_content(path, present.content):
            before = present  # an earlier release's file, in a restored or moved volume
        return present.kind != "directory" and (_has_content(present, before) or _has_content(present, wanted))


@dataclass(kw_only=True)
class Update(Merge):
    """One merge from `source` into `target`, through the directory `scratch` on the same filesystem.

    Running it again completes an interrupted merge.
    """

    source: int
    scratch: Path
    owner: tuple[int, int]
    mount_points: Collection[str] = ()  # created by lithos, so not the service's writes
    replaced_dir: Path | None = None  # created when the first file is set aside
    attributes: Mapping[str, Attributes] = field(default_factory=dict)  # the paths with a mode and owner of their own
    _staged: dict[str, Path] = field(default_factory=dict, init=False)

    def run(self, before: ShippedFiles, wanted: ShippedFiles) -> ShippedFiles:
        """Return the `before` of the next update. Raises OSError."""
        unchanged = {path: before[path] for path, entry in wanted.items() if entry.is_same(before.get(path))}
        if len(unchanged) == len(wanted) == len(before):
            return before
        remove_tree(self.scratch)
        self.scratch.mkdir()
        self._staged = {path: self.scratch / str(number) for number, path in enumerate(_to_install(before, wanted))}
        for path, staged in self._staged.items():
            self._stage(path, wanted[path], staged)
        sync_file_system(self.scratch)  # a file that a power loss has truncated would pass for the service's own
        self.is_written = self.is_written or self._has_new_writes(before, wanted)
        self._merge(before, wanted)
        mark_as_shipped(self.target, wanted | self.left)
        remove_tree(self.scratch)
        sync_file_system(self.scratch.parent)
        return wanted | unchanged

    def _has_new_writes(self, before: ShippedFiles, wanted: ShippedFiles) -> bool:
        """Return whether the service has written while the files were staged, or since a merge was interrupted."""
        try:
            return not all(
                path in self.mount_points
                or any(path in listing and _looks_untouched(listing[path], status) for listing in (before, wanted))
                for path, status in walk_tree(self.target)
            )
        except (FileNotFoundError, NotADirectoryError):  # deleted while we looked
            return True

    def _stage(self, path: str, entry: Entry, staged: Path) -> None:
        if entry.kind == "symlink":
            staged.symlink_to(entry.content)
        elif entry.kind == "directory":
            staged.mkdir()
        else:
            with closing_fd(open_beneath_no_symlinks(self.source, path, os.O_PATH)) as fd:
                shutil.copyfile(f"/proc/self/fd/{fd}", staged)
        if entry.kind == "symlink":
            os.chown(staged, *self.owner, follow_symlinks=False)
        else:
            _apply(
                staged, self.attributes.get(path) or Attributes(0o644 if entry.kind == "file" else 0o755, *self.owner)
            )
        os.utime(staged, ns=(entry.mtime_ns, entry.mtime_ns), follow_symlinks=False)

    def _delete(self, path: str, shipped: Entry) -> None:
        with opened_path(self.target, posixpath.dirname(path) or ".") as parent:
            if parent is None:
                return
            # The mark goes first, or a crash would make this the service's deletion.
            ShippedMarks(self.target).discard(path)
            if shipped.kind != "directory":
                self._set_aside(path, parent)
                os.unlink(posixpath.basename(path), dir_fd=parent)
                return
            with contextlib.suppress(OSError):
                os.rmdir(posixpath.basename(path), dir_fd=parent)

    def _put(self, path: str, before: Entry | None, wanted: Entry, *, replaces: bool) -> bool:
        with opened_path(self.target, posixpath.dirname(path) or ".") as parent:
            if parent is None or not os.path.isdir(parent):
                return False
            if replaces:
                self._keep_attributes(path, before, wanted, self._staged[path])
                self._set_aside(path, parent)
            os.rename(self._staged[path], posixpath.basename(path), dst_dir_fd=parent)
        return True

    def _keep_attributes(self, path: str, before: Entry | None, wanted: Entry, staged: Path) -> None:
        """Give a staged file the mode and owner of the one that it replaces, which the service may have chosen.

        That one has the release's changes to own modes already, from `change_attributes`.
        """
        if not wanted.is_file or (before is not None and before.kind != wanted.kind):
            return
        with opened_path(self.target, path) as fd:
            if fd is None or not stat.S_ISREG((status := os.fstat(fd)).st_mode):
                return
        mode = status.st_mode
        # Restored content may be from a release in which the file was not executable.
        if before is None and wanted.kind == "executable":
            mode |= (mode & 0o444) >> 2
        _apply(staged, Attributes(mode, status.st_uid, status.st_gid))

    def _set_aside(self, path: str, parent: int) -> None:
        """Keep a file that is about to be replaced.

        A hard link also gets what a process that has the file open writes later.
        """
        if not self.is_written or self.replaced_dir is None:
            return
        self.replaced_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        *directories, name = path.split("/")
        with contextlib.ExitStack() as opened:
            fd = opened.enter_context(closing_fd(os.open(self.replaced_dir, os.O_PATH)))
            for directory in directories:
                with contextlib.suppress(FileExistsError):
                    os.mkdir(directory, dir_fd=fd)
                fd = opened.enter_context(closing_fd(open_beneath_no_symlinks(fd, directory, os.O_PATH)))
            os.link(name, name, src_dir_fd=parent, dst_dir_fd=fd, follow_symlinks=False)


def _must_be_removed(shipped: Entry, wanted: Entry | None) -> bool:
    return wanted is None or (wanted.kind == "directory") != (shipped.kind == "directory")


def _to_install(before: ShippedFiles, wanted: ShippedFiles) -> list[str]:
    """Return the directories of a release and the files that it changes, in the order of their installation."""
    paths = (path for path, entry in wanted.items() if entry.kind == "directory" or not entry.is_same(before.get(path)))
    return sorted(paths, key=lambda path: _install_order(path, wanted[path]))


def _install_order(path: str, entry: Entry) -> tuple[bool, int]:
    """Return the key that sorts files for installation.

    A new database's marker comes last, or an interrupted merge would leave half a database that it may not touch.
    """
    is_marker = entry.is_file and marks_database_directory(path)
    return is_marker, -path.count("/") if is_marker else 0


def _has_content(present: Entry | None, shipped: Entry | None) -> bool:
    """Return whether two entries are equal apart from the mode, which an entrypoint may have changed."""
    if present is None or shipped is None:
        return False
    return present.content == shipped.content and (present.kind == shipped.kind or present.is_file == shipped.is_file)


def _looks_untouched(shipped: Entry, status: os.stat_result) -> bool:
    if shipped.kind == "directory":
        return stat.S_ISDIR(status.st_mode)
    return (status.st_size, status.st_mtime_ns) == (shipped.size, shipped.mtime_ns)


def read_entry(top: int, path: str) -> Entry | None:
    """Read a path's entry. Return None if it is missing, or is a socket, pipe or device."""
    with opened_path(top, path) as fd:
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
