"""The trial of a database's successor: does its server load data that was there before it started?

1. `open_trial` lists the databases that the container can reach, and keeps their snapshots from being overwritten.
2. `loads_data` compares a running server with that list.
3. `accept_trial` ends it. If the container exits first, `abandon_trial` restores the snapshots, and remembers what it
   has created, so that the next attempt does not take that for data.

All of it blocks, and raises OSError.
"""

from __future__ import annotations

import contextlib
import os
import posixpath
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence

from manor.host.databases.detection.running import RunningServer
from manor.host.databases.engines import SERVERS, memory_of, servers_named
from manor.host.databases.files import Content, opened_directory
from manor.host.databases.sources import Source, current_contents, find_miss
from manor.host.databases.survey import read_contents, survey
from manor.lithos.stores import snapshots
from manor.lithos.stores.ledger import Existing, Expected, Ledger, Trial
from manor.lithos.validation.results import HostPath
from manor.model.volumes.stores import Store


def find_data(store: Store, unused: Collection[str]) -> Content | None:
    """Return what a store on this node holds, or None if it is empty or gone."""
    contents = read_contents(store.mounted, store.directory, servers_named(store.engine))
    if store.log:
        contents = [content for content in contents if content.log == store.log]
    elif memory_of(store.engine):
        contents = current_contents(contents, unused)
    newest = max(contents, key=lambda content: content.changed_ns, default=None)
    return newest if newest is not None and newest.has_data else None


def open_trial(
    expected: Sequence[Expected], mounts: Sequence[HostPath], unused: Collection[str], *, holds: bool
) -> Trial:
    existing = [
        Existing(directory=directory, content=content)
        for directory, contents in _search(expected, mounts)
        for content in current_contents(contents, unused)
        if content.has_data
    ]
    return Trial(expected=tuple(expected), existing=tuple(existing), mounts=tuple(mounts), holds=holds)


def keep_snapshots(trial: Trial) -> None:
    """Set aside what the new server could overwrite. Where that fails, only its prompt kill protects the file."""
    _with_snapshots(trial, snapshots.keep_snapshot)


def watch_snapshots(trial: Trial) -> snapshots.SnapshotReads | None:
    """Begin to watch the snapshots that the server might load. None if there are none."""
    if not has_snapshots(trial):
        return None
    reads = snapshots.SnapshotReads()
    try:
        for top, name in _snapshots(trial):
            reads.add(top, name)
    except OSError:
        reads.close()
        raise
    return reads


def has_snapshots(trial: Trial) -> bool:
    return any(existing.content.snapshot for existing in trial.existing)


def loads_data(trial: Trial, server: RunningServer, reads: snapshots.SnapshotReads | None) -> bool | None:
    """Return whether a server uses data from before its start. None while that cannot be told yet.

    Without `reads`, it is assumed to have read a snapshot that is in its directory.
    """
    memory = server.engine.memory
    if memory is None:
        return _uses_existing(trial, server, "", reads) or _is_copy(trial, server)
    log = server.open_log()
    if log is not None:
        return _uses_existing(trial, server, log, reads)
    # That a snapshot was read shows sooner than that none will be, and an ordinary update must not wait.
    seems_loaded = reads is not None and memory.seems_loaded(server.pid)
    return True if seems_loaded and _uses_existing(trial, server, "", reads) else None


def _uses_existing(trial: Trial, server: RunningServer, log: str, reads: snapshots.SnapshotReads | None) -> bool:
    beside = []
    for existing in trial.existing:
        snapshot = existing.content.snapshot
        with opened_directory(existing.directory.base, existing.directory.beneath) as top:
            if top is None or not os.path.samestat(os.fstat(top), server.status):
                continue
            if not snapshot or reads is None or reads.was_read(top, snapshot):
                beside.append((".", existing.content))
    return find_miss(Source(server.engine.name, ".", bool(log), (log,) if log else None), beside) is None


def _is_copy(trial: Trial, server: RunningServer) -> bool:
    """Return whether the start script has copied the old database to where the server runs."""
    lineages = {expected.content.lineage for expected in trial.expected if expected.content is not None} - {""}
    contents = read_contents(f"/proc/{server.pid}/cwd", ".", [server.engine])
    return any(content.has_data and content.lineage in lineages for content in contents)


def is_left_behind(expected: Expected, unused: Collection[str]) -> bool:
    """Return whether the old store still has its data, which a start script may have moved or converted."""
    if expected.content is None or expected.content.snapshot:  # the new server may have overwritten that
        return True
    return find_data(expected.store, unused) is not None


def accept_trial(ledger: Ledger, container_id: str) -> None:
    trial = ledger.trials.pop(container_id, None)
    if trial is not None:
        _with_snapshots(trial, snapshots.release_snapshot)


def abandon_trial(ledger: Ledger, container_id: str) -> None:
    """End the trial of a container that has exited."""
    trial = ledger.trials[container_id]
    _with_snapshots(trial, snapshots.restore_snapshot)
    known = {_identity(existing.directory, existing.content) for existing in trial.existing}
    found = (
        (directory, content) for directory, contents in _search(trial.expected, trial.mounts) for content in contents
    )
    ledger.mark_unused(
        content.fingerprint for directory, content in found if _identity(directory, content) not in known
    )
    del ledger.trials[container_id]


def _identity(directory: HostPath, content: Content) -> tuple[HostPath, str, str, str]:
    return directory, content.engine, content.snapshot, content.log


def _search(expected: Iterable[Expected], mounts: Sequence[HostPath]) -> Iterator[tuple[HostPath, list[Content]]]:
    """Yield the data directories in these mounts: the old ones, however deep, and those that a search finds."""
    stores = [old.store for old in expected]
    engines = [engine for engine in SERVERS if not engine.memory or any(old.engine == engine.name for old in stores)]
    for mount in mounts:
        found: dict[str, list[Content]] = {}
        for database in survey(mount.base, engines, beneath=mount.beneath or ".", is_quick=True, reads_headers=True):
            path = posixpath.normpath(posixpath.join(mount.beneath, database.path))
            found.setdefault(path, []).extend(database.contents)
        for path in filter(None, (_beneath(mount, store) for store in stores)):
            found[path] = read_contents(mount.base, path, engines)
        yield from ((HostPath(base=mount.base, beneath=path), contents) for path, contents in found.items())


def is_within(store: Store, mounts: Iterable[HostPath]) -> bool:
    return any(_beneath(mount, store) for mount in mounts)


def _beneath(mount: HostPath, store: Store) -> str | None:
    """Return the path of a store's directory from the mount's base, or None if it is outside of the mount."""
    path = posixpath.normpath(posixpath.join(os.path.realpath(store.mounted), store.directory))
    is_inside = f"{path}/".startswith(f"{posixpath.normpath(mount.path).rstrip('/')}/")
    return posixpath.relpath(path, mount.base) if is_inside else None


def _snapshots(trial: Trial) -> Iterator[tuple[int, str]]:
    """Yield the directory and the name of each snapshot with data."""
    for existing in trial.existing:
        if existing.content.snapshot:
            with opened_directory(existing.directory.base, existing.directory.beneath) as top:
                if top is not None:
                    yield top, existing.content.snapshot


def _with_snapshots(trial: Trial, action: Callable[[int, str], None]) -> None:
    for top, name in _snapshots(trial):
        with contextlib.suppress(OSError):  # a filesystem may lack hard links, or be full
            action(top, name)
