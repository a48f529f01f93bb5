"""Keep the assets of one service that a running release lacks, in the directory from which nginx serves them.

A file that all running releases have is left to them, so it keeps their content and their headers. A file's time is
when a running release last had it.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

import msgspec

from manor.config.errors import ManorError
from manor.delivery.layers import list_files, missing_layers
from manor.delivery.names import check_image_name
from manor.kernel.clock import settled_time
from manor.kernel.file_systems import sync_file_system
from manor.kernel.files import remove_tree, write_whole
from manor.model.ingress import assets
from manor.model.ingress.assets import AssetSource

_KEPT_S: Final = assets.KEPT_DAYS * 86_400


class StoredAsset(msgspec.Struct, frozen=True, array_like=True):
    used_at: float  # Unix time
    size: int


class AssetStore:
    """Paths are those of URLs, without the first slash. Methods block, and raise OSError."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._record = directory.with_name(f".{directory.name}.json")
        self._running_paths: set[str] = set()
        self.sources: list[AssetSource] = []  # those that were last applied
        with contextlib.suppress(OSError, msgspec.MsgspecError):
            self.sources = msgspec.json.decode(self._record.read_bytes(), type=list[AssetSource])

    @property
    def scope(self) -> str | None:
        return self.sources[-1].scope if self.sources else None

    def may_serve(self, sources: Sequence[AssetSource]) -> bool:
        """Return whether what it has may stay under these releases, of which the last is the newest."""
        return all(map(sources[-1].may_keep, self.sources))

    def apply(self, sources: Sequence[AssetSource], image_dir: Path) -> None:
        """Serve what only some of these running releases have, and what only the last ones had.

        The store `may_serve` them. Raises ManorError for a release beyond the limit.
        """
        assert self.may_serve(sources)
        if not self.sources:  # nothing says who may see files that are left here
            remove_tree(self._directory)
        retired = [source for source in self.sources if source not in sources]
        listings = {source: list_assets(image_dir, source) for source in (*retired, *sources)}
        common = set.intersection(*(set(listings[source]) for source in sources))
        files = {path: (source, file) for source, listing in listings.items() for path, file in listing.items()}
        for path in files.keys() - common:
            source, file = files[path]
            if source in self.sources and self._size_of(path) == file.stat().st_size:
                os.utime(self._directory / path)
            else:
                self._write(path, file.read_bytes())
        for path in common:
            with contextlib.suppress(FileNotFoundError, NotADirectoryError, IsADirectoryError):
                (self._directory / path).unlink()
        self._running_paths = {path for source in sources for path in listings[source]}
        self.sources = list(sources)

    def settle(self) -> None:
        """Delete what has expired, and the oldest files beyond the limit. Then store the rest durably."""
        stored = self.list_stored()
        expired_before = settled_time() - _KEPT_S
        ranked = sorted(stored, key=lambda path: (path in self._running_paths, stored[path].used_at), reverse=True)
        total = 0
        for count, path in enumerate(ranked, 1):
            total += stored[path].size
            is_excess = total > assets.SERVICE_BYTES_MAX or count > assets.SERVICE_FILES_MAX
            if path not in self._running_paths and (is_excess or stored[path].used_at < expired_before):
                (self._directory / path).unlink()
        for directory, _, _ in os.walk(self._directory, topdown=False):
            with contextlib.suppress(OSError):  # it is not empty
                os.rmdir(directory)
        self._record.parent.mkdir(parents=True, exist_ok=True)
        sync_file_system(self._record.parent)
        write_whole(self._record, msgspec.json.encode(self.sources), durable=True)

    def remove(self) -> None:
        remove_tree(self._directory)
        self._record.unlink(missing_ok=True)
        with contextlib.suppress(OSError):  # the role has another service
            self._record.parent.rmdir()

    def list_stored(self) -> dict[str, StoredAsset]:
        stored = {}
        for directory, _, names in os.walk(self._directory):
            for file in (Path(directory, name) for name in names):
                with contextlib.suppress(FileNotFoundError):  # another node may ask during an update
                    status = file.stat()
                    stored[str(file.relative_to(self._directory))] = StoredAsset(status.st_mtime, status.st_size)
        return stored

    def find_missing(self, offered: Mapping[str, StoredAsset]) -> list[str]:
        """Return which of another node's files this one lacks."""
        expired_before = settled_time() - _KEPT_S
        valid = (path for path, asset in offered.items() if assets.is_asset(path, asset.size))
        current = (path for path in valid if offered[path].used_at >= expired_before)
        return [path for path in current if path not in self._running_paths and self._size_of(path) is None]

    def read(self, path: str) -> bytes:
        if not assets.is_asset(path, 0):
            raise FileNotFoundError(path)
        return (self._directory / path).read_bytes()

    def add(self, path: str, content: bytes, used_at: float) -> None:
        """Store a file that `find_missing` has named."""
        self._write(path, content)
        os.utime(self._directory / path, (time.time(), used_at))

    def _size_of(self, path: str) -> int | None:
        file = self._directory / path
        return file.stat().st_size if file.is_file() else None

    def _write(self, path: str, content: bytes) -> None:
        """Write a file, in place of any file or directory that an earlier release had in its way."""
        file = self._directory / path
        for parent in (self._directory / parent for parent in Path(path).parents):
            if parent.is_file():
                parent.unlink()
        if file.is_dir():
            remove_tree(file)
        file.parent.mkdir(parents=True, exist_ok=True)
        write_whole(file, content)


def find_stores(root: Path) -> set[str]:
    """Return the services that have a store below a directory, as `ROLE/DAEMON`."""
    recorded = {f"{file.parent.name}/{file.stem[1:]}" for file in root.glob("*/.*.json")}
    return recorded | {str(directory.relative_to(root)) for directory in root.glob("*/[!.]*")}


def has_image(image_dir: Path, source: AssetSource) -> bool:
    return (image_dir / source.image).is_dir() and not missing_layers(image_dir / source.image)


def list_assets(image_dir: Path, source: AssetSource) -> dict[str, Path]:
    """Return a release's assets by path. It has none if its image is gone, or lacks the directory."""
    check_image_name(source.image)
    directory, url_path = assets.parse_assets(source.setting)
    try:
        files = dict(list_files(image_dir / source.image, directory))
    except (FileNotFoundError, NotADirectoryError):
        return {}
    sizes = {path: file.stat().st_size for path, file in files.items()}
    sizes = {path: size for path, size in sizes.items() if assets.is_asset(path, size)}
    if (excess := assets.find_excess(sizes.values())) is not None:
        raise ManorError(excess)
    return {f"{url_path}/{path}"[1:]: files[path] for path in sizes}
