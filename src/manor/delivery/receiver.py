"""The receiving side: objects come into a staging directory, are verified, and become an image by one rename.

    IMAGE_DIR/.staging/ID/    where objects arrive, by whatever way the sender has
    IMAGE_DIR/.objects/       the verified ones; all images share them by hard links
    IMAGE_DIR/.new.ID.XXXX/   the tree while it is built
    IMAGE_DIR/NAME            whole or not there

Theory of operation. What arrives is trusted in nothing: an object is first copied, since its sender may still have it
open, and then hashed; no symlink is followed, and the tree is built from the manifest alone. So an interrupted or
hostile transfer harms staging only. All of it blocks: call it in threads.
"""

from __future__ import annotations

import contextlib
import os
import pwd
import secrets
import shutil
import stat
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from manor.delivery.errors import BadUsage, Corrupt, NameTaken, NoSpace
from manor.delivery.manifest import EXECUTABLE, Entry, Manifest, build, hash_file, parse
from manor.delivery.names import check_id, check_image_name, check_sandbox_name
from manor.kernel.file_systems import sync_file_system
from manor.kernel.files import remove_tree, write_whole

STAGING: Final = ".staging"
OBJECTS: Final = ".objects"
UNFINISHED: Final = ".new."
KEPT_S: Final = 24 * 3600.0  # of what failed attempts left
SPACE_FACTOR: Final = 1.05
WRONG_NAMED: Final = 1_000


@dataclass(frozen=True, slots=True)
class Place:
    """Where the images of a sandbox lie, and how many components their names have."""

    image_dir: Path
    levels: int = 1


class BadObjects(Corrupt):
    """Objects that are missing or have other contents; `names` may be sent again."""

    def __init__(self, names: list[str]) -> None:
        super().__init__(f"{len(names)} objects are missing or damaged, {names[0]} first")
        self.names = names[:WRONG_NAMED]


class Receiver:
    """One node's end of deliveries."""

    def __init__(self, places: Callable[[str], Place | None], state_dir: Path) -> None:
        """`places`: sandbox -> where its images go; None for one that this node does not have."""
        self._places, self._state = places, state_dir
        self._locks: dict[tuple[str, str], threading.Lock] = {}
        self._guard = threading.Lock()
        self._ids: dict[Path, tuple[int, str]] = {}  # manifest file -> its time, its hash
        self._coming: dict[tuple[str, str], Manifest] = {}

    def begin(self, sandbox: str, name: str, text: bytes) -> dict[str, Any]:
        """Whether the image is here, or else which objects it needs, and where to put them.

        Raises:
            BadUsage, ImageMalformed: names or manifest; NameTaken: other contents under this name; NoSpace.
        """
        place, manifest = self._place(sandbox, name), parse(text)
        if self.has(sandbox, name, manifest.id):
            return {"state": "have", "id": manifest.id}
        staging, objects = self._directories(place, manifest.id)
        wanted = [entry for name, entry in sorted(manifest.objects.items()) if not (objects / name).exists()]
        sizes = [entry.size for entry in wanted]
        needed = (sum(sizes) + max(sizes, default=0)) * SPACE_FACTOR  # `commit` copies one after the other
        free = _free_bytes(place.image_dir)
        if needed > free:
            raise NoSpace(f"{free >> 20} MiB are free below {place.image_dir}, {int(needed) >> 20} MiB are needed")
        kept = self._state / "coming" / manifest.id
        if not kept.exists():
            kept.parent.mkdir(parents=True, exist_ok=True)
            write_whole(kept, text)
        os.utime(staging)  # `sweep` counts the day from the last attempt
        self._coming[sandbox, name] = manifest
        return {
            "state": "wanted",
            "id": manifest.id,
            "staging": os.fspath(staging),
            "user": pwd.getpwuid(os.geteuid()).pw_name,
            "objects": [entry.object for entry in wanted],
        }

    def commit(self, sandbox: str, name: str, id: str) -> None:
        """Verify what has come and make it visible.

        Raises:
            BadObjects: objects must be sent again; NameTaken: the name has other contents; BadUsage: never begun.
        """
        place = self._place(sandbox, name)
        check_id(id)
        with self._lock(sandbox, id):
            if self.has(sandbox, name, id):
                return
            try:
                manifest = parse((self._state / "coming" / id).read_bytes())
            except FileNotFoundError:
                raise BadUsage(f"{sandbox}/{name} was not begun here; `begin` comes first") from None
            staging, objects = self._directories(place, id)
            wrong = [one for one, entry in manifest.objects.items() if not _verified(staging, objects, entry)]
            if wrong:
                raise BadObjects(sorted(wrong))
            self._reveal(sandbox, name, place, manifest)
            self._coming.pop((sandbox, name), None)
            with contextlib.suppress(OSError):  # another push of the same image may still write there
                remove_tree(staging)

    def has(self, sandbox: str, name: str, id: str) -> bool:
        """Whether this image is here under this name. One that was copied by hand counts if its contents are those.

        Raises NameTaken: the name exists with other contents."""
        place = self._place(sandbox, name)
        if not (place.image_dir / name).is_dir():
            return False
        present = self.image_id(sandbox, name)
        if present is None:
            found, _ = build(place.image_dir / name)
            self._keep_manifest(sandbox, name, found)
            present = found.id
        if present != id:
            raise NameTaken(f"{sandbox}/{name} exists with other contents; give the new one another name")
        return True

    def image_id(self, sandbox: str, name: str) -> str | None:
        """The id of an image, if its manifest is known."""
        path = self._manifest_file(sandbox, name)
        try:
            changed = path.stat().st_mtime_ns
            known = self._ids.get(path)
            if known is None or known[0] != changed:
                known = self._ids[path] = (changed, hash_file(os.open(path, os.O_RDONLY)))
            return known[1]
        except OSError:
            return None

    def manifest(self, id: str) -> bytes | None:
        """The text of an image that is whole here."""
        check_id(id)
        for path in self._state.glob("*/**/*.manifest"):
            sandbox = path.relative_to(self._state).parts[0]
            name = str(path.relative_to(self._state / sandbox)).removesuffix(".manifest")
            if self.image_id(sandbox, name) == id:
                return path.read_bytes()
        return None

    def incoming(self, sandbox: str) -> dict[str, float]:
        """Images on their way, each with the share of its bytes that is here."""
        found = {}
        for (of, name), manifest in list(self._coming.items()):
            place = self._places(sandbox) if of == sandbox else None
            if place is None:
                continue
            staging, objects = place.image_dir / STAGING / manifest.id, place.image_dir / OBJECTS
            total = sum(entry.size for entry in manifest.objects.values()) or 1
            here = sum(
                entry.size
                for one, entry in manifest.objects.items()
                if (objects / one).exists() or (staging / one).exists()
            )
            found[name] = round(here / total, 3)
        return found

    def recent(self, sandbox: str, within_s: float) -> list[str]:
        """Names of images that were delivered lately."""
        root, since = self._state / sandbox, time.time() - within_s
        return [
            str(path.relative_to(root)).removesuffix(".manifest")
            for path in root.glob("**/*.manifest")
            if path.stat().st_mtime >= since
        ]

    def sweep(self, sandbox: str) -> None:
        """What nobody needs any more, if it was not touched for a day."""
        place, before = self._places(sandbox), time.time() - KEPT_S
        if place is None:
            return
        for path in (*(place.image_dir / STAGING).glob("*"), *place.image_dir.glob(f"{UNFINISHED}*")):
            if path.lstat().st_mtime < before:
                remove_tree(path)
        for (of, name), manifest in list(self._coming.items()):
            if of == sandbox and not (place.image_dir / STAGING / manifest.id).exists():
                self._coming.pop((of, name), None)
        for path in (place.image_dir / OBJECTS).glob("*"):
            status = path.lstat()
            if status.st_nlink == 1 and status.st_ctime < before:
                path.unlink()
        root = self._state / sandbox
        for path in root.glob("**/*.manifest"):
            name = str(path.relative_to(root)).removesuffix(".manifest")
            if not (place.image_dir / name).exists() and path.stat().st_mtime < before:
                path.unlink()
        for path in (self._state / "coming").glob("*"):
            if path.stat().st_mtime < before:
                path.unlink()

    # Inside.

    def _place(self, sandbox: str, name: str) -> Place:
        check_sandbox_name(sandbox)
        place = self._places(sandbox)
        if place is None:
            raise BadUsage(f"this node has no sandbox `{sandbox}`; a file in /etc/lithos/sandboxes makes one")
        check_image_name(name, place.levels)
        return place

    def _directories(self, place: Place, id: str) -> tuple[Path, Path]:
        place.image_dir.mkdir(parents=True, exist_ok=True)
        staging, objects = place.image_dir / STAGING / id, place.image_dir / OBJECTS
        for path in (staging.parent, staging, objects):
            path.mkdir(mode=0o700, exist_ok=True)
        return staging, objects

    def _lock(self, sandbox: str, id: str) -> threading.Lock:
        with self._guard:
            return self._locks.setdefault((sandbox, id), threading.Lock())

    def _manifest_file(self, sandbox: str, name: str) -> Path:
        return self._state / sandbox / f"{name}.manifest"

    def _keep_manifest(self, sandbox: str, name: str, manifest: Manifest) -> None:
        path = self._manifest_file(sandbox, name)
        path.parent.mkdir(parents=True, exist_ok=True)
        write_whole(path, manifest.text, durable=True)

    def _reveal(self, sandbox: str, name: str, place: Place, manifest: Manifest) -> None:
        objects = place.image_dir / OBJECTS
        new = place.image_dir / f"{UNFINISHED}{manifest.id[:8]}.{secrets.token_hex(4)}"
        new.mkdir(mode=0o755)
        try:
            for entry in manifest.entries:
                target = os.path.join(os.fsencode(new), entry.path)
                if entry.kind == "d":
                    os.mkdir(target, 0o755)
                elif entry.kind == "l":
                    os.symlink(entry.target, target)
                else:
                    _link(objects / entry.object, target)
            sync_file_system(place.image_dir)  # thousands of files: one wait for the disk, not one for each
            visible = place.image_dir / name
            visible.parent.mkdir(parents=True, exist_ok=True)
            try:
                os.rename(new, visible)
            except OSError:
                if not self.has(sandbox, name, manifest.id):  # raises NameTaken where somebody was faster
                    raise
            self._keep_manifest(sandbox, name, manifest)
        finally:
            if new.exists():
                remove_tree(new)


def _verified(staging: Path, objects: Path, entry: Entry) -> bool:
    """Whether the object is among the verified ones, where a copy of what has come goes if it is what its name says."""
    if (objects / entry.object).exists():
        return True
    arrived, checked = staging / entry.object, objects / f".{entry.object}.{secrets.token_hex(4)}"
    try:
        _copy(arrived, checked, entry.size)
        if hash_file(os.open(checked, os.O_RDONLY)) != entry.hash:
            raise OSError
        os.chmod(checked, 0o755 if entry.object.endswith(EXECUTABLE) else 0o644)
        os.rename(checked, objects / entry.object)
    except OSError:
        checked.unlink(missing_ok=True)
        return False
    finally:
        with contextlib.suppress(OSError):
            remove_tree(arrived)
    return True


def _copy(arrived: Path, target: Path, size: int) -> None:
    """Into a file that is ours alone: its sender could go on writing to the one that arrived after it was verified."""
    with open(os.open(arrived, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as source, open(target, "xb") as own:
        status = os.fstat(source.fileno())
        if not stat.S_ISREG(status.st_mode) or status.st_nlink != 1 or status.st_size != size:
            raise OSError
        while size and (count := os.copy_file_range(source.fileno(), own.fileno(), size)):  # a reflink, if possible
            size -= count
    os.utime(target, ns=(status.st_atime_ns, status.st_mtime_ns))


def _link(source: Path, target: bytes) -> None:
    try:
        os.link(source, target)
    except OSError:  # as many links as the file system knows, or none at all
        shutil.copy2(source, os.fsdecode(target))


def _free_bytes(directory: Path) -> int:
    status = os.statvfs(directory)
    return status.f_bavail * status.f_frsize
