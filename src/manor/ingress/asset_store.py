"""Keep the assets that the releases of one service have sent.

A running release's files are collected in a directory of its own. When an update replaces the release, they are linked
into the directory from which nginx serves what the service lacks. A file's time is when its release last ran.
Each route has a directory of its own in both. Routes that got the same content for a path share one file by hard links.

Mounting the merged files into the container would not do. Next.js and WhiteNoise list their files at their start, so an
old instance would never serve the new ones, and Rails may read an old manifest.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

import msgspec

from manor.config.errors import ManorError
from manor.host.kernel.clock import settled_time
from manor.host.kernel.file_systems import sync_file_system
from manor.host.kernel.files import UNFINISHED, remove_tree, write_whole
from manor.image_delivery.layers import list_files, missing_layers
from manor.model.ingress import assets
from manor.model.ingress.assets import AssetSource
from manor.model.path_names import check_image_name

_KEPT_S: Final = assets.KEPT_DAYS * 86_400


class StoredAsset(msgspec.Struct, frozen=True, array_like=True, order=True):
    used_at: float  # Unix time
    size: int


class _Record(msgspec.Struct):
    """The releases that were last followed. A directory without one has files that no service is known to have sent."""

    sources: list[AssetSource]


class AssetStore:
    """A path is a `route_directory` and the path of a URL. Methods block, and raise OSError."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._record = directory.with_name(f".{directory.name}.json")
        self._collections = directory.with_name(f".{directory.name}.running")
        # These are by collection. They need no file, because each start requests the assets again.
        self._refused: dict[Path, set[str]] = {}
        self.sources: list[AssetSource] = []
        with contextlib.suppress(OSError, msgspec.MsgspecError):
            self.sources = msgspec.json.decode(self._record.read_bytes(), type=_Record).sources

    @property
    def scope(self) -> str | None:
        return self.sources[-1].scope if self.sources else None

    def may_serve(self, sources: Sequence[AssetSource]) -> bool:
        """Return whether what it has may stay under these releases."""
        return bool(self.sources) and all(map(sources[-1].may_keep, self.sources))

    def follow(self, sources: Sequence[AssetSource]) -> None:
        """Take these releases as the running ones. The store is empty, or `may_serve` them."""
        running = set(map(self._collection_of, sources))
        for source in self.sources:
            if (collection := self._collection_of(source)) not in running:
                for path in filter(source.outlives, _list_files(collection)):
                    os.utime(collection / path)
                    _store(self._directory, path, collection / path)
                remove_tree(collection)
                self._refused.pop(collection, None)
        for source in sources:
            for path in _list_files(self._collection_of(source)):
                self._publish(source, path, is_alone=len(running) == 1)
        if len(running) == 1:
            for path in self._refused.get(min(running), ()):
                self._withdraw(path)
        self._record.parent.mkdir(parents=True, exist_ok=True)
        write_whole(self._record, msgspec.json.encode(_Record(list(sources))), durable=True)
        self.sources = list(sources)

    def collect(self, source: AssetSource, path: str, content: bytes, room: int = assets.FILE_BYTES_MAX) -> int:
        """Store a file that one of `sources` has sent, unless it needs more than `room`. Return the bytes it took."""
        collection = self._collection_of(source)
        twin = _find_twin(collection, path, content)
        size = 0 if twin else len(content)
        if size > room:
            return 0
        _store(collection, path, twin or content)
        self._publish(source, path, is_alone=len(self.sources) == 1)
        return size

    def refuse(self, source: AssetSource, path: str) -> None:
        """Note that a release has a file and does not send it. Once the release runs alone, no kept one is sent."""
        self._refused.setdefault(self._collection_of(source), set()).add(path)
        if len(self.sources) == 1:
            self._withdraw(path)

    def _publish(self, source: AssetSource, path: str, *, is_alone: bool) -> None:
        """Serve a running release's file if the release is leaving.

        The file of a release that runs alone takes the place of a kept one, so nginx need not probe the service for it.
        """
        if source.fate != "stays" and source.outlives(path):
            _store(self._directory, path, self._collection_of(source) / path)
        elif source.fate != "stays" or is_alone:
            self._withdraw(path)

    def _withdraw(self, path: str) -> None:
        with contextlib.suppress(FileNotFoundError, NotADirectoryError, IsADirectoryError):
            (self._directory / path).unlink()

    def _collection_of(self, source: AssetSource) -> Path:
        return self._collections / hashlib.sha256(f"{source.entry} {source.image}".encode()).hexdigest()[:16]

    def settle(self) -> None:
        """Delete what has expired, and the oldest files beyond the limit. Then store the rest durably."""
        collected = {path: root for root in map(self._collection_of, self.sources) for path in _list_files(root)}
        kept = {path: asset for path, asset in self.list_stored().items() if path not in collected}
        expired_before = settled_time() - _KEPT_S
        statuses = ((root / path).stat() for path, root in collected.items())
        sizes = {status.st_ino: status.st_size for status in statuses}
        total, fitting = sum(sizes.values()), set(sizes)
        for path in sorted(kept, key=kept.__getitem__, reverse=True):
            if (inode := (self._directory / path).stat().st_ino) not in sizes:
                sizes[inode] = kept[path].size
                total += kept[path].size
                if total <= assets.SERVICE_BYTES_MAX and len(sizes) <= assets.SERVICE_FILES_MAX:
                    fitting.add(inode)
            if inode not in fitting or kept[path].used_at < expired_before:
                (self._directory / path).unlink()
        for directory, _, _ in os.walk(self._directory, topdown=False):
            with contextlib.suppress(OSError):  # it is not empty
                os.rmdir(directory)
        sync_file_system(self._record.parent)

    def remove(self) -> None:
        remove_tree(self._directory)
        remove_tree(self._collections)
        self._record.unlink(missing_ok=True)
        self.sources = []
        with contextlib.suppress(OSError):  # the role has another service
            self._record.parent.rmdir()

    def list_stored(self) -> dict[str, StoredAsset]:
        """Return the files that nginx may serve."""
        return _list_files(self._directory)

    def find_missing(self, offered: Mapping[str, StoredAsset]) -> list[str]:
        """Return which of another node's files this one lacks."""
        expired_before = settled_time() - _KEPT_S
        valid = (path for path, asset in offered.items() if assets.is_asset(path, asset.size))
        refused = set[str]().union(*self._refused.values())
        current = (path for path in valid if offered[path].used_at >= expired_before and path not in refused)
        places = [self._directory, *map(self._collection_of, self.sources)]
        return [path for path in current if not any((place / path).is_file() for place in places)]

    def read(self, path: str) -> bytes:
        if not assets.is_asset(path, 0):
            raise FileNotFoundError(path)
        return (self._directory / path).read_bytes()

    def add(self, path: str, content: bytes, used_at: float) -> None:
        """Store a file that `find_missing` has named."""
        twin = _find_twin(self._directory, path, content)
        _store(self._directory, path, twin or content)
        os.utime(self._directory / path, (time.time(), max(used_at, twin.stat().st_mtime) if twin else used_at))


def _list_files(root: Path) -> dict[str, StoredAsset]:
    found = {}
    for directory, _, names in os.walk(root):
        for file in (Path(directory, name) for name in names):
            with contextlib.suppress(FileNotFoundError):  # another node may ask during an update
                status = file.stat()
                found[str(file.relative_to(root))] = StoredAsset(status.st_mtime, status.st_size)
    return found


def _find_twin(root: Path, path: str, content: bytes) -> Path | None:
    """Return the file that any route has for the same URL path, if it has this content."""
    files = (directory / path.partition("/")[2] for directory in root.glob("*"))
    same_size = (file for file in files if file.is_file() and file.stat().st_size == len(content))
    return next((file for file in same_size if file.read_bytes() == content), None)


def _store(root: Path, path: str, content: bytes | Path) -> None:
    """Write a file, or link an existing one, in one step."""
    file = _clear_way(root, path)
    if isinstance(content, bytes):
        write_whole(file, content)
    elif not (file.exists() and file.samefile(content)):
        beside = file.with_name(f"{UNFINISHED}link")
        beside.unlink(missing_ok=True)
        os.link(content, beside)
        beside.rename(file)


def _clear_way(root: Path, path: str) -> Path:
    """Return the place for a file, without any file or directory that an earlier release had in its way."""
    file = root / path
    for parent in (root / parent for parent in Path(path).parents):
        if parent.is_file():
            parent.unlink()
    if file.is_dir():
        remove_tree(file)
    file.parent.mkdir(parents=True, exist_ok=True)
    return file


def find_stores(root: Path) -> set[str]:
    """Return the services that have a store below a directory, as `ROLE/DAEMON`."""
    recorded = {f"{file.parent.name}/{file.stem[1:]}" for file in root.glob("*/.*.json")}
    return recorded | {str(directory.relative_to(root)) for directory in root.glob("*/[!.]*")}


def has_image(image_dir: Path, source: AssetSource) -> bool:
    return (image_dir / source.image).is_dir() and not missing_layers(image_dir / source.image)


def list_assets(image_dir: Path, source: AssetSource) -> list[str]:
    """Return the paths to request from a release. It has none if its image is gone, or lacks the directory.

    Raises ManorError for a release beyond the limit.
    """
    check_image_name(source.image)
    directory, url_path = assets.parse_assets(source.setting)
    try:
        files = dict(list_files(image_dir / source.image, directory))
    except (FileNotFoundError, NotADirectoryError):
        return []
    sizes = {path: file.stat().st_size for path, file in files.items()}
    sizes = {path: size for path, size in sizes.items() if assets.is_asset(path, size)}
    if (excess := assets.find_excess(sizes.values())) is not None:
        raise ManorError(excess)
    return [f"{url_path}/{path}"[1:] for path in sorted(sizes)]
