"""Warn of local changes to shipped directories that will not reach the service, and count their files."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Collection, Iterator
from pathlib import Path

from msgspec.structs import replace

from manor.config.errors import visible
from manor.config.findings import Finding, Severity
from manor.deploy.compose.bind_sources import BindSources
from manor.deploy.compose.git_files import tracked_files
from manor.deploy.compose.parser.resolve import shown_path
from manor.deploy.deployment.file_times import mounted_layers
from manor.deploy.deployment.release import BuiltRelease
from manor.model.project_section import DATA, FileCounts, MountRecord
from manor.model.release import ReleaseSpec


def check_shipped_files(
    release: BuiltRelease, sources: BindSources, current: ReleaseSpec, existing: Collection[str]
) -> Iterator[Finding]:
    """Yield the findings that need no node. `current` is the running release, and `existing` has its volumes."""
    no_longer_shipped = current.shipped_volumes & release.spec.named_volumes
    no_longer_shipped -= {record.volume for record in release.spec.mounts if record.kind == DATA}
    for volume in sorted(no_longer_shipped.intersection(existing)):
        yield Finding(
            Severity.WARNING,
            f"the volume `{volume}` keeps its files and gets no updates from this checkout, which mounts it as data",
            release.name,
        )
    # No deployment changes a database in a directory that the service has written to.
    written = [path for path, volume in sources.shipped_volumes().items() if volume in existing]
    for database in sorted(set(_databases_with_wal(release))):
        if any(map(database.resolve().is_relative_to, written)):
            continue
        yield Finding(
            Severity.HAZARD,
            f"{visible(shown_path(database))} is shipped without the changes in its -wal file",
            release.name,
            "to include them, run `PRAGMA wal_checkpoint(TRUNCATE)` on it",
        )


def counted_mounts(release: BuiltRelease, sources: BindSources) -> list[MountRecord]:
    """Return the release's mounts with the file counts of writable directories, for `plan/lacking_files.py`."""
    volumes = sources.undeclared_directories()
    counts = {}
    for source in _mounted_sources(release):
        volume = volumes.get(source.resolve())
        if volume is not None:
            files = set(_shipped_files(release, source))
            tracked = {f"{source}/{path}" for path in tracked_files(source)}
            counts[volume] = FileCounts(total=len(files), untracked=len(files - tracked))
    return [replace(record, counts=counts.get(record.volume)) for record in release.spec.mounts]


def _databases_with_wal(release: BuiltRelease) -> Iterator[Path]:
    for source in _mounted_sources(release):
        databases = (file for file in _shipped_files(release, source) if file.endswith((".db", ".sqlite", ".sqlite3")))
        for file in databases:
            with contextlib.suppress(OSError):
                if os.path.getsize(f"{file}-wal"):
                    yield Path(file)


def _mounted_sources(release: BuiltRelease) -> list[Path]:
    built = (mounted for image, mounted in release.mounted.items() if release.root_of(image))
    return list(dict.fromkeys(source for mounted in built for source in mounted.values()))


def _shipped_files(release: BuiltRelease, source: Path) -> Iterator[str]:
    """Yield the local paths of the files that the release's images have from a mounted path."""
    from manor.image_delivery.manifest import read_cached_hashes

    local = str(source)
    for image, mounted in release.mounted.items():
        root = release.root_of(image)
        if root is None:
            continue
        for inside in (inside for inside in mounted if mounted[inside] == source):
            indexes = (layer.parent / "files" for layer in (root, *mounted_layers(root).values()))
            listed = (path for index in indexes for path in read_cached_hashes(index, os.fsencode(inside)))
            for path in map(os.fsdecode, listed):
                if path == inside or path.startswith(f"{inside}/"):
                    yield local + path.removeprefix(inside)
