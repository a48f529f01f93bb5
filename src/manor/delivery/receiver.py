"""Receive images on a node: objects are uploaded to a staging directory, verified, and published by one rename.

    IMAGE_DIR/.staging/ID/    uploads, by any transport
    IMAGE_DIR/.objects/       verified objects, which images share through hard links
    IMAGE_DIR/.new.ID.XXXX/   a tree being built
    IMAGE_DIR/NAME            a complete image

The tree is built from the manifest alone, so an interrupted or hostile upload can damage only the staging directory.
All methods block: call them in a thread.
"""

from __future__ import annotations

import contextlib
import os
import pwd
import secrets
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from manor.delivery import packs
from manor.delivery.errors import BadUsage, Corrupt, NameTaken, NoSpace
from manor.delivery.manifest import HASHERS, Manifest, build, hash_file, parse
from manor.delivery.names import check_id, check_image_name, check_sandbox_name
from manor.delivery.objects import build_tree, missing_objects
from manor.kernel.files import remove_tree, sync_directory, write_whole

STAGING: Final = ".staging"
OBJECTS: Final = ".objects"
UNFINISHED: Final = ".new."
KEPT_S: Final = 24 * 3600.0  # before garbage is collected
SPACE_FACTOR: Final = 1.05
WRONG_NAMED: Final = 1_000


@dataclass(frozen=True, slots=True)
class Place:
    """A sandbox's image directory, and the number of path components in its image names."""

    image_dir: Path
    levels: int = 1


class BadObjects(Corrupt):
    """Objects are missing or corrupt; `names` should be uploaded again."""

    def __init__(self, names: list[str]) -> None:
        super().__init__(f"{len(names)} objects are missing or damaged, {names[0]} first")
        self.names = names[:WRONG_NAMED]


class Receiver:
    """Installs images in one node's sandboxes."""

    def __init__(self, places: Callable[[str], Place | None], state_dir: Path) -> None:
        """`places` looks up a sandbox, and returns None if this node lacks it."""
        self._places, self._state = places, state_dir
        self._locks: dict[tuple[str, str], threading.Lock] = {}
        self._guard = threading.Lock()
        self._ids: dict[Path, tuple[int, str]] = {}  # manifest file -> (mtime, image id)
        self._coming: dict[tuple[str, str], Manifest] = {}

    def begin(self, sandbox: str, name: str, text: bytes) -> dict[str, Any]:
        """Start a delivery: report that the image is present, or which objects to upload where.

        Raises:
            BadUsage, ImageMalformed: names or manifest; NameTaken: other contents under this name; NoSpace.
        """
        place, manifest = self._place(sandbox, name), parse(text)
        if self.has(sandbox, name, manifest.id):
            return {"state": "have", "id": manifest.id}
        staging, objects = self._directories(place, manifest.id)
        wanted = missing_objects(objects, manifest)
        sizes = sorted(entry.size for entry in wanted)
        copied_at_once = max(sum(sizes[-HASHERS:]), min(sum(sizes), packs.PACK_BYTES))
        needed = (sum(sizes) + copied_at_once) * SPACE_FACTOR
        free = _free_bytes(place.image_dir)
        if needed > free:
            raise NoSpace(f"{free >> 20} MiB are free below {place.image_dir}, {int(needed) >> 20} MiB are needed")
        kept = self._state / "coming" / manifest.id
        kept.parent.mkdir(parents=True, exist_ok=True)
        write_whole(kept, text)
        os.utime(staging)  # `sweep` counts the day from the last attempt
        self._coming[sandbox, name] = manifest
        return {
            "state": "wanted",
            "id": manifest.id,
            "staging": os.fspath(staging),
            "user": pwd.getpwuid(os.geteuid()).pw_name,
            "packs": True,
            "objects": sorted(entry.object for entry in wanted),
        }

    def commit(self, sandbox: str, name: str, id: str) -> None:
        """Verify the uploads and publish the image atomically. Idempotent.

        Raises:
            BadObjects: objects must be sent again; NameTaken: the name has other contents; BadUsage: never begun.
        """
        place = self._place(sandbox, name)
        check_id(id)
        with self._lock(sandbox, id):
            if self.has(sandbox, name, id):
                return
            self._install(sandbox, name, place, self._begun_manifest(sandbox, name, id))
            self._coming.pop((sandbox, name), None)
            with contextlib.suppress(OSError):  # another push of the same image may still write there
                remove_tree(place.image_dir / STAGING / id)

    def has(self, sandbox: str, name: str, id: str) -> bool:
        """Whether this image is present under this name, even if it was copied by hand.

        Raises NameTaken: the name exists with other contents.
        """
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
        """The manifest of a complete image, by id."""
        check_id(id)
        for path in self._state.glob("*/**/*.manifest"):
            sandbox = path.relative_to(self._state).parts[0]
            name = str(path.relative_to(self._state / sandbox)).removesuffix(".manifest")
            if self.image_id(sandbox, name) == id:
                return path.read_bytes()
        return None

    def incoming(self, sandbox: str) -> dict[str, float]:
        """Deliveries in progress, each with the fraction of its bytes that has arrived."""
        found = {}
        for (of, name), manifest in list(self._coming.items()):
            place = self._places(sandbox) if of == sandbox else None
            if place is None:
                continue
            staging, objects = place.image_dir / STAGING / manifest.id, place.image_dir / OBJECTS
            total = sum(entry.size for entry in manifest.objects.values()) or 1
            arrived = {*_list_directory(staging), *_list_directory(objects)}
            here = sum(entry.size for one, entry in manifest.objects.items() if one in arrived)
            here += packs.PACK_BYTES * sum(one.endswith(packs.SUFFIX) for one in arrived)  # an estimate
            found[name] = round(min(here / total, 1.0), 3)
        return found

    def recent(self, sandbox: str, within_s: float) -> list[str]:
        """Names of recently delivered images."""
        root, since = self._state / sandbox, time.time() - within_s
        return [
            str(path.relative_to(root)).removesuffix(".manifest")
            for path in root.glob("**/*.manifest")
            if path.stat().st_mtime >= since
        ]

    def sweep(self, sandbox: str) -> None:
        """Garbage-collect unreferenced objects, manifests and failed deliveries that are over a day old."""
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

    def _place(self, sandbox: str, name: str) -> Place:
        check_sandbox_name(sandbox)
        place = self._places(sandbox)
        if place is None:
            raise BadUsage(f"this node has no sandbox `{sandbox}`; define it in /etc/lithos/sandboxes")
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

    def _begun_manifest(self, sandbox: str, name: str, id: str) -> Manifest:
        manifest = self._coming.get((sandbox, name))
        if manifest is None or manifest.id != id:  # the daemon has restarted since `begin`
            with contextlib.suppress(FileNotFoundError):
                manifest = parse((self._state / "coming" / id).read_bytes())
        if manifest is None or manifest.id != id:
            raise BadUsage(f"no delivery of {sandbox}/{name} is in progress; call `begin` first")
        return manifest

    def _install(self, sandbox: str, name: str, place: Place, manifest: Manifest) -> None:
        staging, objects = self._directories(place, manifest.id)
        new = place.image_dir / f"{UNFINISHED}{manifest.id[:8]}.{secrets.token_hex(4)}"
        new.mkdir(mode=0o755)
        try:
            if bad := build_tree(new, manifest, staging, objects):
                raise BadObjects(bad)
            visible = place.image_dir / name
            visible.parent.mkdir(parents=True, exist_ok=True)
            try:
                os.rename(new, visible)
            except OSError:
                if not self.has(sandbox, name, manifest.id):  # raises NameTaken if another image won the race
                    raise
            sync_directory(visible.parent)
            self._keep_manifest(sandbox, name, manifest)
        finally:
            if new.exists():
                remove_tree(new)


def _list_directory(directory: Path) -> list[str]:
    try:
        return os.listdir(directory)
    except OSError:  # a commit has just removed it
        return []


def _free_bytes(directory: Path) -> int:
    status = os.statvfs(directory)
    return status.f_bavail * status.f_frsize
