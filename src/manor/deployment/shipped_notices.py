"""Warn of local changes to shipped directories that do not reach the service.

Only a node knows what a service has written, so most of this is fetched after the rollout.
"""

from __future__ import annotations

import contextlib
import math
import os
import time
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Final
from urllib.parse import urlencode

from msgspec.structs import replace

from manor.compose.bind_sources import BindSources
from manor.compose.git_files import tracked_files
from manor.compose.parser.resolve import shown_path
from manor.config.errors import visible
from manor.delivery.project_section import DATA, FileCounts
from manor.deployment.node_features import nodes_without
from manor.deployment.release import BuiltRelease
from manor.deployment.stored_release import fetch_role
from manor.features import Feature
from manor.http.client import Client, ClientError, Refused
from manor.kernel.threads import preload_msgspec_types
from manor.lithos.formats.shipped_updates import ShippedUpdate
from manor.model.release import ReleaseSpec

_NODES_AT_ONCE: Final = 16


def review_shipped_files(release: BuiltRelease, current: ReleaseSpec, existing: Collection[str]) -> Iterator[str]:
    """Yield the warnings that need no node. `current` is the running release, and `existing` has its volumes."""
    no_longer_shipped = current.shipped_volumes & release.spec.named_volumes
    no_longer_shipped -= {record.volume for record in release.spec.mounts if record.kind == DATA}
    for volume in sorted(no_longer_shipped.intersection(existing)):
        yield (
            f"{release.name}: warning: the volume `{volume}` keeps its files and gets no updates from this checkout,"
            " which mounts it as data"
        )
    for database in sorted(set(_databases_with_wal(release))):
        yield (
            f"{release.name}: warning: {visible(shown_path(database))} is shipped without the changes in its -wal file;"
            " to include them, run `PRAGMA wal_checkpoint(TRUNCATE)` on it"
        )


def record_file_counts(release: BuiltRelease, sources: BindSources) -> BuiltRelease:
    """Record the file counts of writable directories in a built release, for `lacking_files.py`."""
    volumes = sources.undeclared_directories()
    counts = {}
    for source, files in _files_by_source(release).items():
        volume = volumes.get(source.resolve())
        if volume is not None:
            tracked = {f"{source}/{path}" for path in tracked_files(source)}
            counts[volume] = FileCounts(total=len(files), untracked=len(files - tracked))
    spec = release.spec
    if spec.project is None or not counts:
        return release
    records = [replace(record, counts=counts.get(record.volume)) for record in spec.mounts]
    return release.with_spec(replace(spec, project=replace(spec.project, mounts=records)))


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


def fetch_shipped_notices(agent: Client, name: str, since: float) -> list[str]:
    """Describe what a role's nodes have skipped or set aside since a time on the monotonic clock."""

    def fetch(node: str) -> list[str]:
        query = urlencode({"node": node, "within_ms": math.ceil(1000 * (time.monotonic() - since))})
        try:
            updates = agent.get(f"/v1/logs/shipped/{name}?{query}", list[ShippedUpdate])
        except ClientError as error:
            if isinstance(error, Refused) and error.status == 404 and _is_too_old(agent, node):
                return [f"warning: manor on {node} may replace a database in a shipped directory; run `manor setup`"]
            return [f"warning: cannot tell whether {node} has skipped shipped files ({error}); see `manor logs`"]
        return [line for update in updates for line in _describe(update, node)]

    try:
        nodes = fetch_role(agent, name).nodes
    except ClientError as error:  # the deployment itself has succeeded
        return [f"{name}: warning: cannot tell whether shipped files were skipped ({error}); see `manor logs`"]
    from concurrent.futures import ThreadPoolExecutor  # an unchanged deployment does without it

    preload_msgspec_types()
    with ThreadPoolExecutor(_NODES_AT_ONCE) as pool:
        notices = [f"{name}: {visible(line)}" for lines in pool.map(fetch, nodes) for line in lines]
    return list(dict.fromkeys(notices))


def _is_too_old(agent: Client, node: str) -> bool:
    try:
        return node in nodes_without(agent, Feature.SHIPPED_LOG)
    except ClientError:
        return False


def _describe(update: ShippedUpdate, node: str) -> Iterator[str]:
    yield from (f"warning: volume `{update.volume}`: {text}" for text in update.describe_skipped())
    yield from (f"volume `{update.volume}`: {text} on {node}" for text in update.describe_replaced())
