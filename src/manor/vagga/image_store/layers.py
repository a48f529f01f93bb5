"""The build cache: one layer per step, holding the files that it changed (an overlay's upper directory).

A layer's identity covers its content and the layer below. `.steps/KEY` links a step's cache key to its layer, so a
layer is reused only on top of exactly the content that it was built on.

Layers are not synced one by one. Committing an image syncs once and marks its layers. An unmarked layer is trusted
only until the next boot, since a power loss may have corrupted it.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import hashlib
import os
import stat
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

import msgspec

from manor.host.kernel import process, rooted_paths
from manor.host.kernel.files import remove_tree, write_whole
from manor.host.kernel.holes import copy_content, sha256_of
from manor.vagga.image_store.build_state import BuildState
from manor.vagga.image_store.file_index import Entry, identity_of, is_checkout_time, read_entries, unescape
from manor.vagga.image_store.sparse import stored_size
from manor.vagga.image_store.store import LAST_USE, Image, Store, replace_link
from manor.vagga.warm_start.runner import lock_in_use

NAME_DIGITS: Final = 24
SYNCED: Final = "synced"
OPAQUE: Final = "user.overlay.opaque"  # a directory that hides what is below; Documentation/filesystems/overlayfs.rst
_OVERLAY_PREFIX: Final = "user.overlay."
_DENSE_BYTES_MAX: Final = 64 * 1024  # the holes of smaller files are not worth a system call
_FICLONE: Final = 0x40049409  # linux/fs.h


class LayerMeta(msgspec.Struct, frozen=True, kw_only=True):
    """meta.json of a layer."""

    identity: str
    step: str
    seconds: float
    size: int
    boot: str
    state: BuildState
    parts: tuple[str, ...] = ()  # the layers below it that belong to the same step


@dataclass(frozen=True, slots=True)
class Layer:
    """A finished layer, or a whole image used as one. `diff` holds its files; `identity` covers lower layers too."""

    directory: Path
    diff: Path
    identity: str
    state: BuildState
    size: int = 0
    parts: tuple[str, ...] = ()
    # The index, if this process has just written it.
    _written: Mapping[str, Entry] = field(default_factory=dict, repr=False, compare=False)

    def entries(self) -> dict[str, Entry]:
        """Read the layer's index, sorted by path."""
        return dict(self._written) or read_entries(self.directory / "files")

    def hiding_paths(self) -> list[str]:
        """The paths that hide those of lower layers: whiteouts and opaque directories."""
        with open(self.directory / "files", encoding="utf-8") as lines:
            return [unescape(line.split()[-1]) for line in lines if line[0] in "wo"]


def image_as_layer(image: Image) -> Layer:
    """Use an image as a single layer, when its own layers are evicted or too many."""
    meta = image.meta()
    return Layer(image.directory, image.root, meta.identity, meta.state)


def find_layer(store: Store, key: str) -> Layer | None:
    """Look up a layer by its step's cache key."""
    try:
        return get_layer(store, os.path.basename(os.readlink(store.steps / key)), use=True)
    except OSError:
        return None


def find_step_layers(store: Store, key: str) -> list[Layer]:
    """Look up all layers of a step, lowest first. Empty if any is missing."""
    if (top := find_layer(store, key)) is None:
        return []
    parts = [layer for name in top.parts if (layer := get_layer(store, os.path.basename(name), use=True))]
    return [*parts, top] if len(parts) == len(top.parts) else []


def get_layer(store: Store, name: str, *, use: bool = False) -> Layer | None:
    """Look up a layer by directory name. `use` protects it from garbage collection until this process exits."""
    directory = store.own(store.layers / name)
    try:
        if use:
            lock_in_use(str(directory / LAST_USE))
        meta = msgspec.json.decode((directory / "meta.json").read_bytes(), type=LayerMeta)
        if meta.boot != process.boot_id() and not (directory / SYNCED).exists():
            return None
    except (OSError, msgspec.MsgspecError):
        return None
    return Layer(directory, directory / "diff", meta.identity, meta.state, meta.size, meta.parts)


def commit_layer(
    store: Store, unfinished: Path, *, key: str, below: str, ids: tuple[str, str], step: str, seconds: float,
    state: BuildState, parts: tuple[str, ...] = (), known: Mapping[str, Entry] = {},
) -> Layer:  # fmt: skip
    """Hash `unfinished/diff` except its `known` files, and store it as a layer. An identical existing one is reused."""
    remove_tree(unfinished / "work")
    entries = normalize_layer(unfinished / "diff", state.epoch_or_default, known)
    text = "".join(entry.line(path) for path, entry in entries.items())
    identity = identity_of(f"{below}\n{text}")
    # Layers with the same identity can still differ in their id maps and build state.
    handed_on = msgspec.json.encode(state, order="deterministic").decode()
    name = hashlib.sha256("\n".join((identity, *ids, handed_on, *parts)).encode()).hexdigest()[:NAME_DIGITS]
    size = sum(
        entry.size if entry.size <= _DENSE_BYTES_MAX else stored_size(os.lstat(f"{unfinished}/diff/{path}"))
        for path, entry in entries.items()
    )
    meta = LayerMeta(
        identity=identity,
        step=step,
        seconds=seconds,
        size=size,
        boot=process.boot_id(),
        state=state.copy(),
        parts=parts,
    )
    (unfinished / "files").write_text(text)
    write_whole(unfinished / "meta.json", msgspec.json.encode(meta))
    layer = get_layer(store, name, use=True)
    if layer is None:
        remove_tree(store.layers / name)  # possibly corrupted by a power loss
        with contextlib.suppress(OSError):  # another build committed it first
            os.rename(unfinished, store.layers / name)
        layer = get_layer(store, name)
        assert layer is not None
    replace_link(store.steps / key, f"../.layers/{name}")
    return layer if unfinished.exists() else replace(layer, _written=entries)  # an equal layer may have other times


def mark_synced(layers: Iterable[Layer]) -> None:
    """Called when the file system has been synced after the layers were made."""
    for layer in layers:
        (layer.directory / SYNCED).touch()


def normalize_layer(top: Path, epoch: int, known: Mapping[str, Entry] = {}) -> dict[str, Entry]:
    """Clamp times to the epoch, drop overlayfs attributes other than the opaque flag, and return the index."""
    found: dict[str, Entry] = {}
    for directory, names, files in os.walk(top, topdown=False):
        inner = os.path.relpath(directory, top)
        for name in (*files, *names):
            path = name if inner == "." else f"{inner}/{name}"
            if (entry := known.get(path) or _normalize_entry(f"{directory}/{name}", epoch)) is not None:
                found[path] = entry
    top_entry = _normalize_entry(str(top), epoch)
    assert top_entry is not None
    return {".": top_entry, **{path: found[path] for path in sorted(found, key=os.fsencode)}}


def _normalize_entry(path: str, epoch: int) -> Entry | None:
    status = os.lstat(path)
    kind = _KINDS.get(stat.S_IFMT(status.st_mode))
    if kind == "w":  # an overlayfs whiteout
        return Entry("w", 0, "0:0", 0, 0, "", "")
    if kind is None:  # images have no sockets or devices
        os.unlink(path)
        return None
    time = status.st_mtime_ns if is_checkout_time(status) else min(status.st_mtime_ns, epoch * 10**9)
    if time != status.st_mtime_ns:
        os.utime(path, ns=(time, time), follow_symlinks=False)
    for name in os.listxattr(path, follow_symlinks=False):
        if name == OPAQUE:
            kind = "o"
        elif name.startswith(_OVERLAY_PREFIX):
            os.removexattr(path, name, follow_symlinks=False)
    size, content = 0, ""
    if kind == "f":
        size = status.st_size
        with open(path, "rb", buffering=0) as file:
            content = sha256_of(file.fileno())
    elif kind == "l":
        content = os.readlink(path)
    mode = 0o777 if kind == "l" else stat.S_IMODE(status.st_mode)
    return Entry(kind, mode, f"{status.st_uid}:{status.st_gid}", size, time, content, indexed_attributes(path))


def indexed_attributes(path: str | Path) -> str:
    """Return a file's extended attributes as an index has them."""
    names = (name for name in sorted(os.listxattr(path, follow_symlinks=False)) if not name.startswith(_OVERLAY_PREFIX))
    return ",".join(f"{name}={os.getxattr(path, name, follow_symlinks=False).hex()}" for name in names)


_KINDS: Final = {stat.S_IFREG: "f", stat.S_IFDIR: "d", stat.S_IFLNK: "l", stat.S_IFIFO: "p", stat.S_IFCHR: "w"}


# From layers to a plain directory


@dataclass(frozen=True, slots=True)
class Merged:
    """The merged view of layers: each path's entry, and the layer directory that holds it."""

    entries: Mapping[str, tuple[Entry, Path]]

    @property
    def size(self) -> int:
        return sum(entry.size for entry, _ in self.entries.values())

    def text(self) -> str:
        """Format the image's `files` index."""
        return "".join(entry.line(path) for path, (entry, _) in self.entries.items())


def merge(layers: Sequence[Layer]) -> Merged:
    """Merge layers, lowest first, as overlayfs would."""
    result: dict[str, tuple[Entry, Path]] = {}
    for layer in layers:
        entries = layer.entries()
        hidden = {
            path
            for path, entry in entries.items()
            if entry.kind != "d" and path in result and result[path][0].kind == "d"
        }
        if hidden:
            result = {path: value for path, value in result.items() if not _is_below(path, hidden)}
        for path, entry in entries.items():
            if entry.kind == "w":
                result.pop(path, None)
            else:
                result[path] = (entry._replace(kind="d") if entry.kind == "o" else entry, layer.diff)
    return Merged({path: result[path] for path in sorted(result, key=lambda path: (path != ".", os.fsencode(path)))})


def _is_below(path: str, hidden: set[str]) -> bool:
    """Is one of the directories above the path hidden?"""
    at = path.rfind("/")
    while at > 0:
        if path[:at] in hidden:
            return True
        at = path.rfind("/", 0, at)
    return False


def flatten(merged: Merged, into: Path, never_linked: tuple[str, ...] = ()) -> None:
    """Write the merged view as a plain directory. Files are reflinked, else hard-linked, else copied.

    Paths that start with one of `never_linked` get no additional hard link.
    """
    directories = []
    copied: dict[tuple[int, int], str] = {}  # preserves hard links among copies
    can_clone = _can_clone(merged, into.parent)
    with contextlib.closing(LayerReader()) as sources:
        for path, (entry, diff) in merged.entries.items():
            target = str(into) if path == "." else f"{into}/{path}"
            if entry.kind == "d":
                os.mkdir(target, 0o700)
                directories.append((diff, path, target))
            elif can_clone or path.startswith(never_linked) or not sources.link(diff, path, target):
                _copy(sources.find(diff, path), target, copied)
        for diff, path, target in reversed(directories):
            source = sources.find(diff, path)
            _copy_metadata(source, target, os.lstat(source))


class LayerReader:
    """Opens files in layers without following symlinks, since a layer may come from an untrusted project."""

    def __init__(self) -> None:
        self._parent: tuple[Path, str] | None = None
        self._fd = -1

    def find(self, diff: Path, path: str) -> str:
        """Return a path that is valid until the next call."""
        name = self._enter(diff, path)
        return f"/proc/self/fd/{self._fd}/{name}"

    def lstat(self, diff: Path, path: str) -> os.stat_result:
        name = self._enter(diff, path)
        return os.lstat(name, dir_fd=self._fd)

    def link(self, diff: Path, path: str, target: str) -> bool:
        """Make a hard link. Returns False if the file cannot have one there."""
        name = self._enter(diff, path)
        return try_link(name, target, self._fd)

    def _enter(self, diff: Path, path: str) -> str:
        """Open a file's directory, and return its name there."""
        parent, _, name = path.rpartition("/")
        if self._parent != (diff, parent):
            self.close()
            self._fd = rooted_paths.open_beneath_no_symlinks(diff, parent or ".", os.O_PATH | os.O_DIRECTORY)
            self._parent = diff, parent
        return name

    def close(self) -> None:
        if self._parent is not None:
            os.close(self._fd)
            self._parent = None


def try_link(source: str, target: str, source_dir_fd: int | None = None) -> bool:
    """Make a hard link. Returns False if the file cannot have one there."""
    try:
        os.link(source, target, src_dir_fd=source_dir_fd, follow_symlinks=False)
    except OSError as error:
        if error.errno not in (errno.EXDEV, errno.EMLINK, errno.EPERM):
            raise
        return False
    return True


def _can_clone(merged: Merged, directory: Path) -> bool:
    for path, (entry, diff) in merged.entries.items():
        if entry.kind == "f" and entry.size:
            probe = directory / "probe"
            with open(f"{diff}/{path}", "rb") as source, open(probe, "wb") as target:
                try:
                    fcntl.ioctl(target, _FICLONE, source.fileno())
                    return True
                except OSError:
                    return False
                finally:
                    probe.unlink()
    return False


def _copy(source: str, target: str, copied: dict[tuple[int, int], str]) -> None:
    status = os.lstat(source)
    first = copied.setdefault((status.st_dev, status.st_ino), target)
    if first != target:
        os.link(first, target, follow_symlinks=False)
        return
    copy_one(source, target, status)


def copy_one(source: str, target: str, status: os.stat_result) -> None:
    """Copy a file, symlink or FIFO with its owner, mode, time and extended attributes."""
    if stat.S_ISLNK(status.st_mode):
        os.symlink(os.readlink(source), target)
    elif stat.S_ISFIFO(status.st_mode):
        os.mkfifo(target)
    else:
        copy_content(source, target)
    _copy_metadata(source, target, status)


def _copy_metadata(source: str, target: str, status: os.stat_result) -> None:
    os.chown(target, status.st_uid, status.st_gid, follow_symlinks=False)
    if not stat.S_ISLNK(status.st_mode):
        os.chmod(target, stat.S_IMODE(status.st_mode))
        for name in os.listxattr(source):
            if not name.startswith(_OVERLAY_PREFIX):
                os.setxattr(target, name, os.getxattr(source, name))
    os.utime(target, ns=(status.st_mtime_ns, status.st_mtime_ns), follow_symlinks=False)


def walk_files(root: Path) -> Iterator[tuple[str, os.stat_result]]:
    """Every entry below a directory, relative, in byte order of the whole paths."""
    paths = []
    for directory, names, files in os.walk(root):
        inner = os.path.relpath(directory, root)
        paths += [name if inner == "." else f"{inner}/{name}" for name in (*names, *files)]
    for path in sorted(paths, key=os.fsencode):
        yield path, os.lstat(root / path)
