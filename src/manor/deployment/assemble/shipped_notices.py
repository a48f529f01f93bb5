"""Warn of local changes to shipped directories that will not reach the service, and count their files."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Collection, Iterator
from pathlib import Path

from msgspec.structs import replace

from manor.compose.bind_sources import BindSources
from manor.compose.git_files import tracked_files
from manor.compose.parser.resolve import shown_path
from manor.config.errors import visible
from manor.delivery.project_section import DATA, FileCounts, MountRecord
from manor.deployment.findings import Finding, Severity
from manor.deployment.release import BuiltRelease
from manor.model.release import ReleaseSpec


def check_shipped_files(release: BuiltRelease, current: ReleaseSpec, existing: Collection[str]) -> Iterator[Finding]:
    """Yield the warnings that need no node. `current` is the running release, and `existing` has its volumes."""
    no_longer_shipped = current.shipped_volumes & release.spec.named_volumes
    no_longer_shipped -= {record.volume for record in release.spec.mounts if record.kind == DATA}
    for volume in sorted(no_longer_shipped.intersection(existing)):
        yield Finding(
            Severity.WARNING,
            f"the volume `{volume}` keeps its files and gets no updates from this checkout, which mounts it as data",
            release.name,
        )
    for database in sorted(set(_databases_with_wal(release))):
        yield Finding(
            Severity.WARNING,
            f"{visible(shown_path(database))} is shipped without the changes in its -wal file;"
            " to include them, run `PRAGMA wal_checkpoint(TRUNCATE)` on it",
            release.name,
        )


def counted_mounts(release: BuiltRelease, sources: BindSources) -> list[MountRecord]:
    """Return the release's mounts with the file counts of writable directories, for `plan/lacking_files.py`."""
    volumes = sources.undeclared_directories()
    counts = {}
    for source, files in _files_by_source(release).items():
        volume = volumes.get(source.resolve())
        if volume is not None:
            tracked = {f"{source}/{path}" for path in tracked_files(source)}
            counts[volume] = FileCounts(total=len(files), untracked=len(files - tracked))
    return [replace(record, counts=counts.get(record.volume)) for record in release.spec.mounts]


def _databases_with_wal(release: BuiltRelease) -> Iterator[Path]:
    for files in _files_by_source(release).values():
        for file in files:
            with contextlib.suppress(OSError):
                if file.endswith((".db", ".sqlite", ".sqlite3")) and os.path.getsize(f"{file}-wal"):
                    yield Path(file)


def _files_by_source(release: BuiltRelease) -> dict[Path, set[str]]:
    """Return the local paths of the files that the release has from each mounted path."""
    files: dict[Path, set[str]] = {}
    for image, mounted in release.mounted.items():
        root = release.root_of(image)
        if root is None:
            continue
        for inside, source in mounted.items():
            files.setdefault(source, set()).update(_shipped_files(root, inside, source))
    return files


def _shipped_files(root: Path, inside: str, source: Path) -> Iterator[str]:
    """Return the local paths of the files that an image has at or below `inside`."""
    from manor.delivery.manifest import read_cached_hashes

    for path in map(os.fsdecode, read_cached_hashes(root.parent / "files", os.fsencode(inside))):
        if path == inside or path.startswith(f"{inside}/"):
            yield f"{source}{path.removeprefix(inside)}"
