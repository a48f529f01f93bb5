"""Receive images on a node: objects are verified, assembled into a tree, and published by one rename.

    IMAGE_DIR/.staging/ID/    uploads by rsync
    IMAGE_DIR/.objects/       verified objects, which images share through hard links
    IMAGE_DIR/.new.ID.XXXX/   a tree being built
    IMAGE_DIR/NAME            a complete image

The tree is built from the manifest alone, so an interrupted or hostile upload cannot damage any image.
All methods block: call them in a thread.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import hmac
import math
import os
import pwd
import secrets
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final
from weakref import WeakValueDictionary

from manor.host.kernel.clock import settled_time
from manor.host.kernel.files import remove_tree, sync_directory, write_whole
from manor.image_delivery import packs
from manor.image_delivery.batches import BatchQueue, Range, count_bytes, decode_batch, read_batch
from manor.image_delivery.manifest import HASHERS, Manifest, build, hash_file, parse
from manor.image_delivery.objects import ImageTree, hash_pieces, remove_unused_objects
from manor.image_delivery.proof import PART_BYTES_MIN, find_shared_objects, prove, sample_hashes
from manor.image_delivery.times import parse_times
from manor.model.delivery_errors import BadUsage, Corrupt, DiskFailed, NameTaken, NoSpace, NotBegun
from manor.model.path_names import check_id, check_image_name, check_sandbox_name

STAGING: Final = ".staging"
OBJECTS: Final = ".objects"
UNFINISHED: Final = ".new."
KEPT_S: Final = 24 * 3600.0  # before garbage is collected
RESUMABLE_S: Final = 3600.0  # an idle delivery is discarded after this time ...
EVICTABLE_S: Final = 5.0  # ... or after this, if another one needs its space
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


@dataclass(frozen=True, slots=True)
class _Offer:
    """Objects that another sandbox has in `store`; see `proof.py`."""

    store: Path
    objects: list[str]
    challenge: str = field(default_factory=secrets.token_hex)


@dataclass(slots=True)
class _Delivery:
    tree: ImageTree
    staging: Path
    active_at: float = field(default_factory=time.time)
    times: str = ""  # as in `times.py`; empty: files get the time at which they arrive
    offer: _Offer | None = None
    may_offer: bool = True  # a proof is tried once


class Receiver:
    """Installs images in one node's sandboxes."""

    def __init__(self, places: Callable[[str], Place | None], state_dir: Path) -> None:
        """`places` looks up a sandbox, and returns None if this node lacks it."""
        self._places, self._state = places, state_dir
        self._locks: WeakValueDictionary[str, threading.Lock] = WeakValueDictionary()  # by image id, or by path
        self._guard = threading.Lock()
        self._ids: dict[Path, tuple[int, str]] = {}  # manifest file -> (mtime, image id)
        self._coming: dict[tuple[str, str, str], _Delivery] = {}  # by sandbox, name and id

    def begin(self, sandbox: str, name: str, text: bytes) -> dict[str, Any]:
        """Start a delivery: report that the image is present, or which objects to upload where.

        Raises:
            BadUsage, ImageMalformed: names or manifest; NameTaken: other contents under this name; DiskFailed.
        """
        place, manifest = self._place(sandbox, name), parse(text)
        with self._working_on(sandbox, name, manifest.id):
            if self.has(sandbox, name, manifest.id):
                self._discard(sandbox, name, manifest.id)
                with contextlib.suppress(OSError):  # it counts as delivered now, unless the disk is read-only
                    self._scheduled_file(sandbox, name).unlink(missing_ok=True)
                    os.utime(self._manifest_file(sandbox, name))
                return {"state": "have", "id": manifest.id}
            delivery = self._coming.get((sandbox, name, manifest.id)) or self._start(sandbox, name, manifest)
            self._require_space(place.image_dir, delivery)
            delivery.staging.mkdir(mode=0o700, exist_ok=True)
            os.utime(delivery.staging)  # fails on a read-only disk
            self._write_state(self._state / "coming" / manifest.id, text, durable=False)
            return {
                "state": "wanted",
                "id": manifest.id,
                "staging": os.fspath(delivery.staging),
                "user": pwd.getpwuid(os.geteuid()).pw_name,
                "packs": True,
                "batches": True,
                "objects": sorted(delivery.tree.missing),
                "offsets": dict(delivery.tree.offsets),
            }

    def offer(self, sandbox: str, name: str, id: str) -> dict[str, Any]:
        """Return the objects of another sandbox that a sender may prove to have; see `reuse`. Raises NotBegun."""
        with self._working_on(sandbox, name, id):
            if self.has(sandbox, name, id):
                return {}
            delivery = self._resume(sandbox, name, id)
            if delivery.may_offer:
                delivery.offer, delivery.may_offer = self._find_offer(sandbox, delivery.tree), False
            return {"challenge": delivery.offer.challenge, "offered": delivery.offer.objects} if delivery.offer else {}

    def reuse(self, sandbox: str, name: str, id: str, proof: str) -> None:
        """Copy the offered objects from another sandbox, if the proof is right. `commit` reports those that remain.

        Hard links would keep both stores from ever deleting an object. Raises NotBegun, DiskFailed.
        """
        with self._working_on(sandbox, name, id):
            if self.has(sandbox, name, id):
                return
            delivery = self._resume(sandbox, name, id)
            offer, delivery.offer = delivery.offer, None
            if offer is None:
                return

            def open_object(name: str) -> int:
                return os.open(f"{offer.store}/{name}", os.O_RDONLY)

            # The other image may be deleted meanwhile.
            with contextlib.suppress(FileNotFoundError):
                expected = prove(offer.challenge, offer.objects, open_object)
                if not hmac.compare_digest(proof.encode(errors="replace"), expected.encode()):
                    return
                offered = set(offer.objects)
                batches = BatchQueue([one for one in delivery.tree.missing_ranges() if one[0] in offered])
                while batch := batches.take():
                    delivery.tree.write(decode_batch(read_batch(batch, open_object)))
                    batches.record(batch, 0.0)

    def write(self, sandbox: str, name: str, id: str, batch: bytes) -> None:
        """Store a batch of objects. Idempotent; `commit` reports corrupt ones. Raises BadUsage, DiskFailed."""
        pieces = decode_batch(batch)
        hashes = list(hash_pieces(pieces))  # while another thread writes the previous batch
        with self._working_on(sandbox, name, id):
            self._resume(sandbox, name, id).tree.write(pieces, hashes)

    def missing_ranges(self, sandbox: str, name: str, id: str) -> list[Range]:
        """What a delivery still lacks. Raises NotBegun."""
        with self._working_on(sandbox, name, id):
            return self._resume(sandbox, name, id).tree.missing_ranges()

    def set_times(self, sandbox: str, name: str, id: str, times: str) -> None:
        """Have `commit` give the files these times. Raises NotBegun."""
        with self._working_on(sandbox, name, id):
            if not self.has(sandbox, name, id):
                self._resume(sandbox, name, id).times = times

    def times(self, sandbox: str, name: str) -> bytes:
        """The times with which an image was delivered; empty if it came without."""
        self._place(sandbox, name)
        try:
            return self._times_file(sandbox, name).read_bytes()
        except FileNotFoundError:
            return b""

    def commit(self, sandbox: str, name: str, id: str) -> None:
        """Verify the uploads and publish the image atomically. Idempotent.

        Raises:
            BadObjects: objects must be sent again; NameTaken: the name has other contents; NotBegun; DiskFailed.
        """
        with self._working_on(sandbox, name, id):
            if not self.has(sandbox, name, id):
                delivery = self._resume(sandbox, name, id)
                delivery.tree.take_staged(delivery.staging)
                if not delivery.tree.link_entries():
                    raise BadObjects(sorted(delivery.tree.missing))
                if delivery.times:
                    delivery.tree.set_times(parse_times(delivery.times, len(delivery.tree.manifest.entries)))
                    self._write_state(self._times_file(sandbox, name), delivery.times.encode(), durable=True)
                else:
                    self._times_file(sandbox, name).unlink(missing_ok=True)  # of a deleted image of this name
                delivery.tree.save()
                self._publish(sandbox, name, delivery.tree)
            self._discard(sandbox, name, id)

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
        for sandbox, name, path in self._manifests():
            if self.image_id(sandbox, name) == id and self._holder(sandbox, name):
                return path.read_bytes()
        return None

    def _find_offer(self, sandbox: str, tree: ImageTree) -> _Offer | None:
        """Compare a delivery with the one image of the other sandboxes that seems to have most of what it lacks."""
        missing = tree.missing.copy()
        if count_bytes(tree.missing_ranges()) < PART_BYTES_MIN:
            return None
        samples = sample_hashes(missing.values())
        most_hits, store, similar = 0.0, Path(), b""
        for other, name, path in self._manifests():
            if other == sandbox or not (place := self._holder(other, name)):
                continue
            # The image may be deleted meanwhile.
            with contextlib.suppress(FileNotFoundError):
                text = path.read_bytes()
                hits = math.inf if text == tree.manifest.text else sum(sample in text for sample in samples)
                if hits > most_hits:
                    most_hits, store, similar = hits, place.image_dir / OBJECTS, text
        objects = find_shared_objects(tree.manifest, parse(similar), missing) if similar else []
        return _Offer(store, objects) if objects else None

    def _manifests(self) -> Iterator[tuple[str, str, Path]]:
        """Yield the sandbox, image name and path of each manifest file, also of deleted images."""
        for path in self._state.glob("*/**/*.manifest"):
            sandbox = path.relative_to(self._state).parts[0]
            yield sandbox, str(path.relative_to(self._state / sandbox)).removesuffix(".manifest"), path

    def _holder(self, sandbox: str, name: str) -> Place | None:
        """Return the sandbox's place, if the image is there."""
        place = self._places(sandbox)
        return place if place is not None and (place.image_dir / name).is_dir() else None

    def incoming(self, sandbox: str) -> dict[str, float]:
        """Deliveries in progress, each with the fraction of its bytes that has arrived."""
        found = {}
        for (of, name, _id), delivery in self._coming.copy().items():
            if of != sandbox:
                continue
            total = sum(entry.size for entry in delivery.tree.manifest.objects.values()) or 1
            arrived = set(_list_directory(delivery.staging))
            here = total - count_bytes(one for one in delivery.tree.missing_ranges() if one[0] not in arrived)
            here += packs.PACK_BYTES * sum(one.endswith(packs.SUFFIX) for one in arrived)  # an estimate
            found[name] = round(min(here / total, 1.0), 3)
        return found

    def recent(self, sandbox: str, within_s: float) -> list[str]:
        """Names of recently delivered images."""
        root, since = self._state / sandbox, settled_time() - within_s
        return [
            str(path.relative_to(root)).removesuffix(".manifest")
            for path in root.glob("**/*.manifest")
            if path.stat().st_mtime >= since
        ]

    def mark_scheduled(self, sandbox: str, name: str) -> None:
        if not self.was_scheduled(sandbox, name):
            self._scheduled_file(sandbox, name).touch()

    def was_scheduled(self, sandbox: str, name: str) -> bool:
        """Whether a schedule has named the image since its last delivery."""
        return self._scheduled_file(sandbox, name).exists()

    def expire(self, sandbox: str) -> None:
        """Discard the deliveries that nobody has resumed in time. Cheap enough to call often."""
        before = settled_time() - RESUMABLE_S
        if (place := self._places(sandbox)) is not None:
            self._discard_idle(place.image_dir, before)
        active = {id for _sandbox, _name, id in self._coming.copy()}
        for path in (self._state / "coming").glob("*"):  # also the directory of a sandbox named `coming`
            if path.name not in active and path.suffix != ".manifest" and path.is_file() and _is_idle(path, before):
                remove_tree(path)

    def sweep(self, sandbox: str, kept_s: float = KEPT_S) -> None:
        """Garbage-collect failed deliveries, old manifests, and objects that have been unreferenced for `kept_s`."""
        place, now = self._places(sandbox), settled_time()
        if place is None:
            return
        self.expire(sandbox)
        remove_unused_objects(place.image_dir / OBJECTS, now - kept_s)
        root = self._state / sandbox
        for path in root.glob("**/*.manifest"):
            name = str(path.relative_to(root)).removesuffix(".manifest")
            if not (place.image_dir / name).exists() and path.stat().st_mtime < now - KEPT_S:
                self._scheduled_file(sandbox, name).unlink(missing_ok=True)
                self._times_file(sandbox, name).unlink(missing_ok=True)
                path.unlink()

    def _place(self, sandbox: str, name: str) -> Place:
        check_sandbox_name(sandbox)
        place = self._places(sandbox)
        if place is None:
            raise BadUsage(
                f"this node has no sandbox `{sandbox}`, or its file is invalid; "
                "define it in /etc/lithos/sandboxes, and run `lithos_check` there"
            )
        check_image_name(name, place.levels)
        return place

    def _lock(self, key: str) -> threading.Lock:
        with self._guard:
            return self._locks.setdefault(key, threading.Lock())

    @contextlib.contextmanager
    def _working_on(self, sandbox: str, name: str, id: str) -> Iterator[None]:
        """Lock a delivery, and discard it after an error that another upload would not fix."""
        place = self._place(sandbox, name)
        check_id(id)
        with self._lock(id):
            try:
                yield
            except (DiskFailed, NameTaken):
                self._discard(sandbox, name, id)
                raise
            except OSError as error:
                self._discard(sandbox, name, id)
                raise _disk_error(place.image_dir, error) from error
            finally:
                if delivery := self._coming.get((sandbox, name, id)):
                    delivery.active_at = time.time()

    def _manifest_file(self, sandbox: str, name: str) -> Path:
        return self._state / sandbox / f"{name}.manifest"

    def _times_file(self, sandbox: str, name: str) -> Path:
        return self._state / sandbox / f"{name}.times"

    def _scheduled_file(self, sandbox: str, name: str) -> Path:
        return self._state / sandbox / f"{name}.scheduled"

    def _keep_manifest(self, sandbox: str, name: str, manifest: Manifest) -> None:
        self._write_state(self._manifest_file(sandbox, name), manifest.text, durable=True)
        self._scheduled_file(sandbox, name).unlink(missing_ok=True)

    def _write_state(self, path: Path, text: bytes, *, durable: bool) -> None:
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            write_whole(path, text, durable=durable)
        except OSError as error:
            raise _disk_error(self._state, error) from error

    def _start(self, sandbox: str, name: str, manifest: Manifest) -> _Delivery:
        directory, prefix = self._place(sandbox, name).image_dir, f"{UNFINISHED}{manifest.id}."
        for path in (directory / STAGING, directory / OBJECTS):
            path.mkdir(mode=0o700, parents=True, exist_ok=True)
        tree = ImageTree(directory / f"{prefix}{secrets.token_hex(4)}", manifest, directory / OBJECTS)
        delivery = self._coming[sandbox, name, manifest.id] = _Delivery(tree, directory / STAGING / manifest.id)
        for path in self._leftovers(directory):
            if path.name.startswith(prefix):
                tree.take_leftover(path)
        return delivery

    def _resume(self, sandbox: str, name: str, id: str) -> _Delivery:
        if delivery := self._coming.get((sandbox, name, id)):
            return delivery
        text = b""
        with contextlib.suppress(FileNotFoundError):  # the daemon may have restarted since `begin`
            text = (self._state / "coming" / id).read_bytes()
        if not text or hashlib.sha256(text).hexdigest() != id:  # a power loss can truncate the file
            raise NotBegun(f"no delivery of {sandbox}/{name} is in progress; call `begin` first")
        return self._start(sandbox, name, parse(text))

    def _publish(self, sandbox: str, name: str, tree: ImageTree) -> None:
        """The manifest is stored first, so that an image is never visible without its id, or with an earlier one."""
        visible = self._place(sandbox, name).image_dir / name
        with self._lock(str(visible)):
            if self.has(sandbox, name, tree.manifest.id):  # raises NameTaken if another image won the race
                return
            self._keep_manifest(sandbox, name, tree.manifest)
            try:
                visible.parent.mkdir(parents=True, exist_ok=True)
                os.rename(tree.root, visible)
            except OSError:
                self._manifest_file(sandbox, name).unlink()
                raise
            sync_directory(visible.parent)

    def _require_space(self, directory: Path, delivery: _Delivery) -> None:
        """Raise NoSpace, unless discarding abandoned uploads frees enough."""
        if _shortage(directory, delivery.tree) is None:
            return
        remove_tree(delivery.staging)
        if len(self._coming) > 1 or self._leftovers(directory):
            since = time.time()
            time.sleep(EVICTABLE_S)  # tells live uploads from abandoned ones
            for other in {one.tree.root.parent for one in self._coming.copy().values()}:
                self._discard_idle(other, since)
        if shortage := _shortage(directory, delivery.tree):
            raise NoSpace(f"{shortage}; free some space there")

    def _discard(self, sandbox: str, name: str, id: str) -> None:
        """Forget a locked delivery and delete its temporary files. What a failed disk keeps is left to `expire`."""
        if (delivery := self._coming.pop((sandbox, name, id), None)) is None:
            return
        with contextlib.suppress(OSError):
            if delivery.tree.root.exists():
                delivery.tree.remove()
        twins = [one for key, one in self._coming.copy().items() if key[2] == id]  # under other names
        with contextlib.suppress(OSError):
            if all(twin.staging != delivery.staging for twin in twins):
                remove_tree(delivery.staging)
        with contextlib.suppress(OSError):
            if not twins:
                remove_tree(self._state / "coming" / id)

    def _discard_idle(self, directory: Path, since: float) -> None:
        for (sandbox, name, id), delivery in self._coming.copy().items():
            if delivery.tree.root.parent == directory:
                with _try_lock(self._lock(id)) as is_free:
                    if is_free and delivery.active_at < since and _is_idle(delivery.staging, since):
                        self._discard(sandbox, name, id)
        for path in self._leftovers(directory):
            with _try_lock(self._lock(path.name.removeprefix(UNFINISHED).partition(".")[0])) as is_free:
                if is_free and _is_idle(path, since):
                    remove_tree(path)

    def _leftovers(self, directory: Path) -> set[Path]:
        """Temporary directories that belong to no delivery of this process."""
        found = {*(directory / STAGING).glob("*"), *directory.glob(f"{UNFINISHED}*")}
        used = {path.name for one in self._coming.copy().values() for path in (one.tree.root, one.staging)}
        return {path for path in found if path.name not in used}


@contextlib.contextmanager
def _try_lock(lock: threading.Lock) -> Iterator[bool]:
    is_acquired = lock.acquire(blocking=False)
    try:
        yield is_acquired
    finally:
        if is_acquired:
            lock.release()


def _is_idle(path: Path, since: float) -> bool:
    """Whether neither the path nor anything directly in it has changed."""
    try:
        return all((path / name).lstat().st_ctime < since for name in (".", *_list_directory(path)))
    except FileNotFoundError:  # rsync has just renamed a file
        return not path.exists()


def _disk_error(directory: Path, error: OSError) -> DiskFailed:
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return NoSpace(f"{directory}: {error.strerror}; free some space there")
    return DiskFailed(f"{directory}: {error.strerror}; check that directory and its disk")


def _shortage(directory: Path, tree: ImageTree) -> str | None:
    """Say what the disk lacks for the rest of a tree, if anything."""
    status, free = os.statvfs(directory), _free_bytes(directory)
    block = min(status.f_frsize, 4096)
    sizes = sorted(length + -length % block for _name, _offset, length in tree.missing_ranges())
    copied_at_once = max(sum(sizes[-HASHERS:]), min(sum(sizes), packs.PACK_BYTES))
    if (needed := int((sum(sizes) + copied_at_once) * SPACE_FACTOR)) > free:
        return f"{free >> 20} MiB are free below {directory}, {max(needed >> 20, (free >> 20) + 1)} MiB are needed"
    if status.f_files and len(sizes) > status.f_favail:
        return f"{status.f_favail} inodes are free below {directory}, {len(sizes)} are needed"
    return None


def _list_directory(directory: Path) -> list[str]:
    try:
        return os.listdir(directory)
    except OSError:  # a commit has just removed it
        return []


def _free_bytes(directory: Path) -> int:
    status = os.statvfs(directory)
    return status.f_bavail * status.f_frsize
