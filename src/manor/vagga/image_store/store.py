"""The base directory: where images, layers and volumes lie, how something gets there whole, and who is using it.

    NAME -> .roots/NAME.ID/root    .versions/NAME.KEY -> ../.roots/NAME.ID    .layers/ID    .steps/KEY -> ../.layers/ID

Everything unfinished has a name that begins with `.tmp.`, and a lock that its maker holds. Locks alone say who is
alive: a container and its host may share a project, and see different process ids.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import hashlib
import os
import secrets
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from manor.kernel.file_systems import sync_file_system
from manor.kernel.files import UNFINISHED, remove_tree, write_whole
from manor.vagga.errors import PreparationError
from manor.vagga.image_store.build_state import BuildState
from manor.vagga.warm_start.plan_cache import cache_directory

if TYPE_CHECKING:
    from manor.container.plan import Mount, Source

SHORT: Final = 8  # digits of a version or identity that people see
LAST_USE: Final = "last_use"
STAGE: Final = "stage"  # an empty directory: namespaces of our own mount their views there
LEFT_BEHIND_S: Final = 60.0  # what is younger may be between its making and its lock


class ImageMeta(msgspec.Struct, frozen=True, kw_only=True):
    """meta.json beside an image."""

    name: str
    identity: str
    version: str
    made_from: dict[str, str]  # other containers -> identities of their images
    ids: tuple[str, str]
    layers: list[str]
    epoch: int
    started_at: float
    seconds: float
    size: int
    files: int
    state: BuildState


@dataclass(frozen=True, slots=True)
class Image:
    """A finished image: `directory` is named NAME.ID."""

    name: str
    directory: Path

    @property
    def root(self) -> Path:
        return self.directory / "root"

    @property
    def last_use(self) -> Path:
        return self.directory / LAST_USE

    def meta(self) -> ImageMeta:
        return msgspec.json.decode((self.directory / "meta.json").read_bytes(), type=ImageMeta)


class Store:
    """Args: the directory `.vagga` of a project; `storage` and `cache` of the settings, if they are there."""

    def __init__(self, links: Path, storage: Path | None = None, cache: Path | None = None) -> None:
        self.links = links
        self.base = links
        if storage is not None:
            digest = hashlib.sha256(os.fsencode(links.parent)).hexdigest()[:SHORT]
            self.base = storage / f"{links.parent.name}-{digest}"
        self.roots, self.versions = self.base / ".roots", self.base / ".versions"
        self.layers, self.steps = self.base / ".layers", self.base / ".steps"
        self.volumes, self.transient = self.base / ".volumes", self.base / ".transient"
        self.cache = cache or self.base / ".cache"
        out_of_reach = cache_directory()  # a project's own processes could exchange a directory of `.vagga` meanwhile
        self.stage = Path(out_of_reach, STAGE) if out_of_reach else self.transient / STAGE

    @property
    def _directories(self) -> tuple[Path, ...]:
        parts = (self.roots, self.versions, self.layers, self.steps, self.volumes, self.transient, self.stage)
        return (self.links, self.base, *parts, self.cache)

    def refuse_links(self) -> None:
        """A link in the place of a directory may lead anywhere: the whole may have come with a cloned project."""
        for directory in self._directories:
            if directory.is_symlink() and directory.parent in (self.links.parent, self.base, self.transient):
                raise PreparationError(f"{directory} is no directory of its own; move it away, vagga makes a new one")

    def source(self, path: Path) -> Source:
        """For a mount: looked up without links from a directory on that no project can lead elsewhere."""
        for above in (self.base.parent, self.cache):
            if path.is_relative_to(above):
                return str(above), os.path.relpath(path, above)
        return str(path), ""

    def guarded(self, mounts: list[Mount]) -> list[Mount]:
        """Where programs get the project, `.vagga` is read-only: else they could exchange directories in it while vagga
        works there, and lead it anywhere."""
        root, name = str(self.links.parent), self.links.name
        for kind, source, place, _, _ in mounts:
            if kind == "writable" and isinstance(source, tuple) and os.path.normpath(os.path.join(*source)) == root:
                return [*mounts, ("read-only", (root, name), f"{place}/{name}", 0, 0)]
        return mounts

    def create(self) -> None:
        """Make what is missing."""
        self.refuse_links()
        for directory in self._directories:
            try:
                directory.mkdir(exist_ok=True)
            except FileExistsError:
                raise PreparationError(f"{directory} is no directory; move it away, vagga makes a new one") from None
            except OSError as error:
                raise PreparationError(_cannot_write(directory, error)) from error
        if not (self.base / ".gitignore").exists():
            (self.base / ".gitignore").write_text("*\n")
            if self.base != self.links:
                (self.links / ".gitignore").write_text("*\n")
                (self.base / "project").write_text(f"{self.links.parent}\n")

    # Images

    def find(self, name: str, key: str) -> Image | None:
        """The image that was made for a version, from certain other images."""
        return self._image(name, self.versions / f"{name}.{key}")

    def current(self, name: str) -> Image | None:
        """What `.vagga/NAME` points to."""
        return self._image(name, self.links / name, behind_root=True)

    def _image(self, name: str, link: Path, *, behind_root: bool = False) -> Image | None:
        try:
            target = os.readlink(link)
        except OSError:
            return None
        directory = self.roots / os.path.basename(os.path.dirname(target) if behind_root else target)
        image = Image(name, self.own(directory))
        return image if _meta(image) else None

    @staticmethod
    def own(directory: Path) -> Path:
        """The directory of an image or a layer, if it is one and its files are below it."""
        for name in ("", "root", "diff", "lists"):
            refuse_link(directory / name)
        return directory

    def images(self) -> list[Image]:
        """All that are there."""
        names = sorted(os.listdir(self.roots)) if self.roots.is_dir() else []
        return [Image(name.rpartition(".")[0], self.roots / name) for name in names if not name.startswith(".")]

    def commit(self, unfinished: Path, meta: ImageMeta, key: str) -> Image:
        """Give a finished image its name, or drop it if its equal is there already; then let the version lead to it."""
        sync_file_system(unfinished)
        # Equal files can still differ in their id maps, or in the state that derived containers inherit.
        variant = hashlib.sha256(msgspec.json.encode(_essence(meta), order="deterministic")).hexdigest()
        for suffix in ("", meta.identity[SHORT : 2 * SHORT], variant[:SHORT], secrets.token_hex(SHORT)):
            image = Image(meta.name, self.roots / f"{meta.name}.{meta.identity[:SHORT]}{suffix}")
            try:
                os.rename(unfinished, image.directory)
            except OSError:
                if not image.directory.exists():
                    raise
                existing = _meta(image)
                if existing is None or _essence(existing) != _essence(meta):
                    continue
                for name in ("recipe.json", "meta.json") if existing.version != meta.version else ():
                    os.replace(unfinished / name, self.own(image.directory) / name)
            break
        replace_link(self.versions / f"{meta.name}.{key}", f"../.roots/{image.directory.name}")
        return image

    def point(self, image: Image) -> None:
        """Let `.vagga/NAME` be this image."""
        root = str(image.root) if self.base != self.links else os.path.relpath(image.root, self.links)
        replace_link(self.links / image.name, root)

    # What is unfinished, or in use

    @staticmethod
    @contextlib.contextmanager
    def unfinished(parent: Path) -> Iterator[Path]:
        """A new directory that is removed afterwards if it still has its temporary name.

        Else it is something finished by now, and in use as long as this process lives.
        """
        place = parent / f"{UNFINISHED}{secrets.token_hex(6)}"
        place.mkdir(0o755)
        place.chmod(0o755)
        lock = _lock(place / LAST_USE, fcntl.LOCK_EX)
        try:
            yield place
        finally:
            if place.exists():
                remove_tree(place)
                os.close(lock)
            else:
                fcntl.flock(lock, fcntl.LOCK_SH)

    def leftovers(self, *, recent: bool = False) -> list[Path]:
        """What killed processes have left."""
        found = []
        caches = (
            [path for path in self.cache.iterdir() if path.is_dir() and not path.is_symlink()]
            if self.cache.is_dir()
            else []
        )
        links = (self.links, self.versions, self.steps)
        for parent in (self.roots, self.layers, self.volumes, self.transient, *links, self.cache, *caches):
            for name in os.listdir(parent) if parent.is_dir() else []:
                place = parent / name
                if name == STAGE or not (name.startswith(UNFINISHED) or parent == self.transient):
                    continue
                with contextlib.suppress(OSError):
                    # A directory is locked before anything else is put into it.
                    was_locked = recent and (place / LAST_USE).exists() and len(os.listdir(place)) > 1
                    if (was_locked or time.time() - place.lstat().st_mtime > LEFT_BEHIND_S) and not is_in_use(place):
                        found.append(place)
        return found


def storage_problem(base: Path, cause: str) -> PreparationError:
    """Return the error for a file system that images cannot be stored on."""
    remedy = "set `storage-dir` in ~/.config/vagga/settings.yaml to a directory on a local disk (in Docker, a volume)"
    return PreparationError(f"the file system of {base} {cause}; {remedy}")


def _essence(meta: ImageMeta) -> tuple[object, ...]:
    return meta.identity, meta.ids, meta.state


def _meta(image: Image) -> ImageMeta | None:
    """None: there is no such image, or it was damaged."""
    try:
        return image.meta()
    except (OSError, msgspec.MsgspecError):
        return None


def refuse_link(path: Path) -> None:
    """Where vagga makes none, one has come with a cloned project, or was planted by a command."""
    if path.is_symlink():
        raise PreparationError(f"{path} is a link, which vagga never makes there; remove it and build again")


def in_cache(cache: Path, name: str) -> Path:
    """A directory of the cache, made if missing."""
    place = cache
    for part in name.split("/"):
        place /= part
        with contextlib.suppress(FileExistsError):
            place.mkdir(parents=True)
            if place.parent.name == "shared":  # a volume, which other users of the container read
                place.chmod(place.stat().st_mode | 0o755)
        refuse_link(place)
    with contextlib.suppress(OSError):  # of a read-only file system
        os.utime(place)  # says `_clean` that it is used
    return place


def replace_link(link: Path, target: str) -> None:
    """In one moment; nothing is done if it leads there already."""
    with contextlib.suppress(OSError):
        if os.readlink(link) == target:
            return
    new = link.with_name(f"{UNFINISHED}{link.name}.{secrets.token_hex(4)}")
    new.symlink_to(target)
    os.replace(new, link)


@contextlib.contextmanager
def locked(path: Path, *, shared: bool = False, wait: bool = True) -> Iterator[int]:
    """Hold an flock on a file, made if missing. BlockingIOError when somebody else has it and `wait` is false."""
    fd = _lock(path, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | (0 if wait else fcntl.LOCK_NB))
    try:
        yield fd
    finally:
        os.close(fd)


def _lock(path: Path, operation: int) -> int:
    """The file must still be the one at its path when we have it: somebody may have removed it before he let go."""
    while True:
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o644)
        try:
            fcntl.flock(fd, operation)
            if os.path.samestat(os.fstat(fd), os.stat(path)):
                return fd
        except FileNotFoundError:
            pass
        except OSError as error:
            os.close(fd)
            if error.errno in (errno.ENOSYS, errno.EOPNOTSUPP):
                text = f"{path}: this file system has no locks; set `storage-dir` to a directory on a local one"
                raise PreparationError(text) from None
            raise
        os.close(fd)


def is_in_use(directory: Path) -> bool:
    """Does anybody hold the lock of an image, layer, view or unfinished directory?"""
    if not (directory / LAST_USE).exists():
        return False
    try:
        with locked(directory / LAST_USE, wait=False):
            return False
    except BlockingIOError:
        return True


def rename_for_deletion(path: Path) -> Path:
    """Where to delete an image, layer or view: under a name that nobody looks for, so that it is whole or gone.

    BlockingIOError: somebody uses it.
    """
    if not (path / LAST_USE).exists():
        return path
    with locked(path / LAST_USE, wait=False):
        hidden = path.with_name(f"{UNFINISHED}{secrets.token_hex(6)}")
        os.rename(path, hidden)
        return hidden


@contextlib.contextmanager
def exclusive_lock(path: Path, what: str) -> Iterator[None]:
    """An exclusive lock; says once what it waits for."""
    import sys

    with contextlib.ExitStack() as stack:
        try:
            stack.enter_context(locked(path, wait=False))
        except BlockingIOError:
            print(f"vagga: waiting for another process that {what}", file=sys.stderr, flush=True)
            stack.enter_context(locked(path))
        yield


def write_json(path: Path, value: object) -> None:
    """For people and programs."""
    write_whole(path, msgspec.json.format(msgspec.json.encode(value)) + b"\n")


def _cannot_write(path: Path, error: OSError) -> str:
    import pwd

    owner = ""
    with contextlib.suppress(OSError, KeyError):
        at = path if path.exists() else path.parent
        owner = f" (belongs to {pwd.getpwuid(at.stat().st_uid).pw_name})"
    return f"cannot write {error.filename or path}{owner}: {error.strerror}"
