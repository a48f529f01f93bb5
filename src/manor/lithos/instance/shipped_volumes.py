"""Volumes with `ship`: a writable copy of a directory of the image, which becomes a named volume when it is written to.

Until then the copy is VOLUMES_DIR/.shipped/NAME/data. No node reports it, so its users may run anywhere. The master
looks for writes, and renames a changed copy to VOLUMES_DIR/NAME, which its mounts survive. The scheduler then pins it.

The directory has the files of its newest container. When that is gone, as after a failed update, the master brings back
those of the one before. What an update replaces or deletes in a named volume is kept in .shipped/NAME/replaced/TIME.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import hashlib
import itertools
import json
import os
import posixpath
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path, PurePosixPath

import msgspec
from msgspec.structs import replace

from manor.host.kernel.files import closing_fd, exists, locked_directory, sync_directory, write_whole
from manor.host.kernel.live_tree import opened_file, opened_path
from manor.host.kernel.rooted_paths import open_inside
from manor.host.lithos_files.container import DataVolume
from manor.host.lithos_files.shipped_updates import (
    LEFT_BYTES_MAX,
    PATHS_MAX,
    Entry,
    ShippedFiles,
    ShippedUpdate,
    append_shipped_update,
)
from manor.host.lithos_files.tracked_files import CONTENT_DIRECTORY, TRACKED_BYTES_MAX, TRACKED_SUFFIX, select_tracked
from manor.host.volumes.disk.volumes_dir import make_volumes_dir
from manor.host.volumes.replaced import replaced_contents
from manor.image_delivery.attributes import read_attributes
from manor.lithos.instance.database_files import Databases
from manor.lithos.instance.shipped_files import (
    Merge,
    Update,
    change_attributes,
    give_to,
    has_changes,
    list_tree,
    mark_as_shipped,
    read_entry,
)
from manor.lithos.instance.shipped_history import FileHistory, reconcile
from manor.lithos.instance.shipped_marks import ShippedMarks
from manor.lithos.instance.shipped_prediction import Prediction
from manor.lithos.log import log
from manor.lithos.validation.results import HostPath, Instance, PlannedVolume
from manor.model.delivery_errors import ImageMalformed
from manor.model.file_attributes import Attributes


class _User(msgspec.Struct, frozen=True, kw_only=True):
    """A container that mounts the volume. It exists as long as the directory `files` does."""

    files: str
    image: str
    source: str

    @property
    def ships_checkout(self) -> bool:
        """Return whether its files are a copy of someone's checkout, rather than the result of a build."""
        return posixpath.dirname(self.source) == CONTENT_DIRECTORY

    def own_attributes(self) -> dict[str, Attributes]:
        """Return the entries of a checkout with a mode and owner of their own. The directory itself is `.`."""
        if not self.ships_checkout:
            return {}
        try:
            listed = {f"/{os.fsdecode(path)}": one for path, one in read_attributes(Path(self.image)).items()}
        except ImageMalformed as error:
            raise OSError(errno.EINVAL, str(error)) from error
        inside = (path for path in listed if f"{path}/".startswith(f"{self.source}/"))
        return {posixpath.relpath(path, self.source): listed[path] for path in inside}

    def tracked(self, paths: Iterable[str]) -> set[str]:
        """Return those of its files that are under version control."""
        with (
            closing_fd(os.open(self.image, os.O_PATH)) as image,
            opened_file(image, self.source.lstrip("/") + TRACKED_SUFFIX) as fd,
        ):
            if fd is None:
                return set()
            return select_tracked(paths, os.read(fd, TRACKED_BYTES_MAX).decode(errors="replace"))


class _Record(msgspec.Struct, kw_only=True):
    """VOLUMES_DIR/.shipped/NAME/record.json. Without it, files that equal the shipped ones count as shipped."""

    # The inode identifies the described directory, which `manor volumes` may replace.
    inode: int = 0
    shipped: ShippedFiles = {}
    # These paths of `shipped` were under version control.
    tracked: set[str] = set()
    # `Update` explains `left` and `attributes`.
    left: ShippedFiles = {}
    attributes: dict[str, Attributes] = {}
    history: dict[str, FileHistory] = {}
    # These files were written to after a container that is gone, such as a job, shipped its version of them.
    rewritten: set[str] = set()
    is_updating: bool = False
    # lithos created these mount points, so they do not count as the service's writes.
    mount_points: set[str] = set()
    # The oldest user comes first.
    users: list[_User] = []


@dataclass(slots=True)
class _ShippedVolume:
    """A volume with shipped files. Methods need the lock on `state`, and raise OSError."""

    state: Path
    was_named: bool = False

    @property
    def named(self) -> Path:
        return self.state.parent.parent / self.state.name

    def is_named(self) -> bool:
        """Return whether it has become a named volume. If that is taken away, no new copy may stand in for it."""
        self.was_named = self.was_named or exists(self.named)
        return self.was_named

    @property
    def unwritten(self) -> Path:
        return self.state / "data"

    @property
    def directory(self) -> Path:
        return self.named if self.is_named() else self.unwritten

    def read(self) -> _Record:
        try:
            record = msgspec.convert(json.loads((self.state / "record.json").read_bytes()), _Record)
        except (FileNotFoundError, ValueError, msgspec.ValidationError):
            record = _Record()
        if not (self.is_named() or exists(self.unwritten)):
            self.unwritten.mkdir()
            self.unwritten.chmod(0o755)
            record.inode = 0
        inode = self.directory.stat().st_ino
        if record.inode == inode:
            return record
        return _Record(inode=inode, left=self._inherited_files(record))

    def _inherited_files(self, previous: _Record) -> ShippedFiles:
        """Return the files that count as shipped to loaded content without marks: those of the content it replaced.

        A file that only the new content lacks is left out, because the service did not delete it.
        """
        kept = replaced_contents(self.named)
        replaced = next((path for path in kept if path.lstat().st_ino == previous.inode), None)
        if replaced is None:
            return {}
        with closing_fd(os.open(replaced, os.O_PATH)) as old, closing_fd(os.open(self.directory, os.O_PATH)) as new:
            if ShippedMarks(new).exist():
                return {}
            shipped = previous.left | previous.shipped
            return {path: entry for path, entry in shipped.items() if _has_path(new, path) or not _has_path(old, path)}

    def write(self, record: _Record) -> None:
        # The json module is used because msgspec refuses file names that are not UTF-8.
        text = json.dumps(msgspec.to_builtins(record))
        write_whole(self.state / "record.json", text.encode(), mode=0o600, durable=True)

    def keep_if_written(self, record: _Record) -> None:
        if self.is_named() or record.is_updating:
            return
        if self.has_writes(record):
            self.directory.rename(self.named)
            sync_directory(self.named.parent)

    def has_writes(self, record: _Record) -> bool:
        with closing_fd(os.open(self.directory, os.O_PATH)) as top:
            try:
                return has_changes(top, record.shipped, record.mount_points)
            except (FileNotFoundError, NotADirectoryError):
                # A file was deleted during the scan, which is a write too.
                return True

    def ensure_marks(self, record: _Record) -> None:
        """Mark the files that an older lithos has shipped."""
        with closing_fd(os.open(self.directory, os.O_PATH)) as top:
            if record.shipped and not record.is_updating and not ShippedMarks(top).exist():
                mark_as_shipped(top, record.shipped)

    def update(self, record: _Record, user: _User, *, is_undo: bool = False) -> ShippedUpdate:
        """Install a container's files. `is_undo` says that they replace those of a newer container that is gone."""
        self.ensure_marks(record)
        now = datetime.now(UTC)
        replaced_dir = self.state / "replaced" / f"{now:%Y%m%dT%H%M%S.%fZ}"
        with (
            closing_fd(open_inside(user.image, user.source, os.O_PATH | os.O_DIRECTORY)) as source,
            closing_fd(os.open(self.directory, os.O_PATH)) as target,
        ):
            before, release = record.shipped, list_tree(source)
            files, history, outdated = reconcile(target, record.history, before, release)
            # An interrupted merge has installed files, which would pass for the service's edits.
            if not record.is_updating:
                record.history = history
            record.is_updating = True
            self.write(record)
            own = user.own_attributes()
            left = (path for path in record.attributes if _has_path(target, path) and not _has_path(source, path))
            wanted = {path: record.attributes[path] for path in left} | own
            wanted |= {path: one for path, one in record.attributes.items() if files.get(path) != release.get(path)}
            change_attributes(target, record.attributes, wanted)
            record.attributes = wanted
            top = os.fstat(target)
            update = Update(
                source=source,
                target=target,
                scratch=self.state / "incoming",
                owner=(top.st_uid, top.st_gid),
                is_written=self.is_named(),
                mount_points=record.mount_points,
                replaced_dir=replaced_dir,
                removable=record.tracked if user.ships_checkout else None,
                left=record.left,
                attributes=own,
                kept=outdated,
            )
            record.shipped = update.run(before, files)
            newly_left = _newly_left(update, record)
            undeleted = _without_databases(target, newly_left)
            record.tracked = user.tracked(record.shipped)
            for path, known in record.history.items():
                if known.outdated != ShippedMarks(target).outdated(path):
                    ShippedMarks(target).set_outdated(path, known.outdated)
            for path in record.tracked:
                ShippedMarks(target).add_content(path, record.shipped[path].content)
        # Without a record, as after a restore, nothing tells what the release changes.
        changed = (path for path in update.kept if before and _differs(before.get(path), release.get(path)))
        missed = {*changed, *undeleted, *(update.databases if before else ())} - record.rewritten
        record.rewritten = {*update.kept, *update.databases} if is_undo else set()
        record.left = update.left
        record.is_updating = False
        self.write(record)
        return replace(
            self.report(update, now),
            missed=_first_paths(missed),
            replaced_dir=str(replaced_dir) if exists(replaced_dir) else None,
            left=_first_paths(newly_left),
            left_count=len(newly_left),
        )

    def report(self, merge: Merge, at: datetime) -> ShippedUpdate:
        return ShippedUpdate(
            volume=self.state.name,
            at=int(at.timestamp() * 1000),
            databases=_first_paths(merge.databases),
            conflicts=_first_paths(merge.kept),
            blocked=[path for path in _first_paths(merge.kept) if path in merge.blocked],
            unlisted=sum(max(0, len(paths) - PATHS_MAX) for paths in (merge.databases, merge.kept)),
        )


def predict_update(named: Path, files: ShippedFiles) -> ShippedUpdate | None:
    """Return what a checkout's files could not change in a volume, or None if nothing has written to it on this node.

    `named` is the volume's path once it is written to. Raises OSError.
    """
    volume = _ShippedVolume(named.parent / ".shipped" / named.name)
    if not exists(volume.directory):
        return None
    volume.state.mkdir(parents=True, exist_ok=True)
    with locked_directory(volume.state):
        record = volume.read()
        if not (volume.is_named() or volume.has_writes(record)):
            return None
        before, wanted = record.shipped, dict(sorted(files.items()))
        with closing_fd(os.open(volume.directory, os.O_PATH)) as target:
            # Restored content has no record. Only a file that it has in another version can hide an edit.
            if not before:
                marks = ShippedMarks(target)
                wanted = {
                    path: one
                    for path, one in wanted.items()
                    if _has_path(target, path) and not marks.has_content(path, one.content)
                }
            wanted, _, outdated = reconcile(target, record.history, before, wanted)
            merge = Prediction(target=target, removable=record.tracked, left=record.left, kept=outdated)
            merge.run(before, wanted)
            left = _printable(_without_databases(target, _newly_left(merge, record)))
    sizes = itertools.accumulate(len(json.dumps(path)) for path in left)
    listed = [path for path, size in zip(left, sizes, strict=True) if size <= LEFT_BYTES_MAX]
    return replace(volume.report(merge, datetime.now(UTC)), left=listed, left_count=len(left))


def without_shipped_changes(named: Path, top: int, paths: Iterable[str]) -> Iterator[str]:
    """Yield those of a volume's changed files that a release has not installed or removed. Raises OSError."""
    volume = _ShippedVolume(named.parent / ".shipped" / named.name, was_named=True)
    shipped = volume.read().shipped if exists(volume.state) else {}
    set_aside = list(volume.state.glob("replaced/*"))
    for path in paths:
        if path in shipped:
            is_shipped = shipped[path].is_same(read_entry(top, path))
        else:
            is_shipped = not _has_path(top, path) and any(os.path.lexists(place / path) for place in set_aside)
        if not is_shipped:
            yield path


def _newly_left(merge: Merge, record: _Record) -> list[str]:
    """Return the files that stay in the volume although this release is the first to lack them."""
    return [path for path in merge.left.keys() - record.left.keys() if _has_file(merge.target, path)]


def _without_databases(top: int, paths: Iterable[str]) -> list[str]:
    databases = Databases(top)
    return [path for path in paths if databases.containing(path) is None]


def _differs(before: Entry | None, wanted: Entry | None) -> bool:
    return wanted is None or not wanted.is_same(before)


def _has_path(top: int, path: str) -> bool:
    with opened_path(top, path) as fd:
        return fd is not None


def _has_file(top: int, path: str) -> bool:
    with opened_path(top, path) as fd:
        return fd is not None and not os.path.isdir(fd)


def _first_paths(paths: Iterable[str]) -> list[str]:
    return _printable(paths)[:PATHS_MAX]


def _printable(paths: Iterable[str]) -> list[str]:
    return [os.fsencode(path).decode(errors="backslashreplace") for path in sorted(paths)]


@contextlib.contextmanager
def with_shipped_files(
    instance: Instance,
    image: Path,
    files: Path,
    watched: Path,
    warn: Callable[[str], None],
    updates: Path | None = None,
) -> Iterator[Instance]:
    """Update the instance's shipped volumes, and yield it with their present paths. Mount them inside the block.

    `files` is the container's runtime directory, and `watched` lists the volumes for `check_shipped_volumes`. What was
    skipped or set aside goes to `warn`, and is published in the directory `updates`.
    """
    by_name: dict[HostPath, list[PlannedVolume]] = {}
    for planned in instance.volumes:
        if isinstance(planned.volume, DataVolume) and planned.volume.ship and planned.host is not None:
            by_name.setdefault(planned.host, []).append(planned)
    moved = {}
    with contextlib.ExitStack() as locks:
        for place, mounts in sorted(by_name.items(), key=lambda item: item[0].path):
            make_volumes_dir(Path(place.base))
            volume = _ShippedVolume(Path(place.base, ".shipped", place.beneath), was_named=mounts[0].must_exist)
            volume.state.mkdir(parents=True, exist_ok=True)
            locks.enter_context(locked_directory(volume.state))
            _watch(volume, watched)
            update = _add_user(volume, instance, mounts, image, files)
            notices = [*update.describe_skipped(), *update.describe_replaced()]
            for notice in notices:
                warn(f"volume `{place.beneath}`: {notice}")
            if notices and updates is not None:
                append_shipped_update(updates, instance.name.sandbox, update)
            moved[place] = HostPath(base=place.base, beneath=os.path.relpath(volume.directory, place.base))
        volumes = (replace(one, host=moved[one.host]) if one.host in moved else one for one in instance.volumes)
        yield replace(instance, volumes=tuple(volumes)) if moved else instance


def _add_user(
    volume: _ShippedVolume, instance: Instance, mounts: list[PlannedVolume], image: Path, files: Path
) -> ShippedUpdate:
    options = [planned.volume for planned in mounts if isinstance(planned.volume, DataVolume)]
    user, record = _User(files=str(files), image=str(image), source=options[0].ship or ""), volume.read()
    volume.keep_if_written(record)
    record.users = [*_existing(record.users), user]
    for planned, mount in zip(mounts, options, strict=True):
        record.mount_points.update(_mount_points(instance, planned.mount_point, mount.subpath or ""))
    if instance.identity.uid != 0 and not all(mount.read_only for mount in options):
        with closing_fd(os.open(volume.directory, os.O_PATH)) as top:
            if os.fstat(top).st_uid == 0:
                public = {".", *record.shipped} - record.attributes.keys()
                give_to(top, public, (instance.identity.uid, instance.identity.gid))
    update = volume.update(record, user)
    covered = _covered_paths(instance, mounts)
    return msgspec.structs.replace(update, databases=[path for path in update.databases if path not in covered])


def _covered_paths(instance: Instance, mounts: list[PlannedVolume]) -> set[str]:
    """Return the paths in a volume at which the container sees another mount."""
    return {
        posixpath.join(outer.volume.subpath or "", posixpath.relpath(inner.mount_point, outer.mount_point))
        for outer in mounts
        for inner in instance.volumes
        if isinstance(outer.volume, DataVolume) and inner not in mounts
    }


def _mount_points(instance: Instance, mount_point: str, subpath: str) -> Iterator[str]:
    """Yield the paths in a volume that lithos may create for this mount of it."""
    for path in (*(planned.mount_point for planned in instance.volumes), instance.container.workdir):
        if PurePosixPath(path).is_relative_to(mount_point):
            inside = PurePosixPath(subpath, posixpath.relpath(path, mount_point))
            yield from map(str, (inside, *inside.parents))


def _existing(users: list[_User]) -> list[_User]:
    return [user for user in users if os.path.isdir(user.files)]


def _watch(volume: _ShippedVolume, watched: Path) -> None:
    watched.mkdir(exist_ok=True)
    with contextlib.suppress(FileExistsError):
        (watched / hashlib.blake2b(os.fsencode(volume.state), digest_size=12).hexdigest()).symlink_to(volume.state)


def check_shipped_volumes(watched: Path) -> None:
    """Turn the copies that were written to into named volumes, and undo the updates of containers that are gone."""
    for link in watched.glob("*"):
        try:
            volume = _ShippedVolume(link.readlink())
            with locked_directory(volume.state, fcntl.LOCK_EX | fcntl.LOCK_NB):
                if not _check(volume):
                    link.unlink()
        except BlockingIOError:
            # A starting container holds the lock.
            continue
        except OSError as error:
            log.error("cannot check the shipped files in %s: %s", os.path.realpath(link), error)
            if not exists(link):
                link.unlink(missing_ok=True)


def _check(volume: _ShippedVolume) -> bool:
    """Return whether the volume still has users."""
    record = volume.read()
    # The users are listed first, so that the check below sees the last writes of those that are gone.
    users = _existing(record.users)
    volume.keep_if_written(record)
    volume.ensure_marks(record)
    if users and (users[-1] != record.users[-1] or record.is_updating):
        record.users = users
        volume.update(record, users[-1], is_undo=True)
    return bool(users)
