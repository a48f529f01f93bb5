"""Keep a rollback from undoing a service's edit that a later release has adopted.

Once a release ships what the service wrote, the file looks untouched to a three-way merge. So each file's earlier
versions are recorded, and those from before such an edit are never installed over it.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import msgspec

from manor.host.lithos_files.shipped_updates import Entry, ShippedFiles
from manor.lithos.instance.database_files import Databases
from manor.lithos.instance.shipped_files import read_entry
from manor.lithos.instance.shipped_marks import ShippedMarks

_ABSENT: Final = ""
_VERSION_CHARS: Final = 16
_VERSIONS_MAX: Final = 100


class FileHistory(msgspec.Struct, frozen=True, omit_defaults=True):
    """The versions of a shipped file that has changed. A version is the start of a checksum."""

    earlier: list[str] = []  # oldest first
    outdated: list[str] = []  # those from before an edit of the service
    refused: str | None = None  # the outdated one that the latest release has


class Reconciled(NamedTuple):
    wanted: ShippedFiles  # the release's files, with the installed version in place of each outdated one
    history: dict[str, FileHistory]
    skipped: list[str]  # the paths that are held back for the first time


def reconcile(target: int, history: dict[str, FileHistory], before: ShippedFiles, release: ShippedFiles) -> Reconciled:
    """Decide which files of a release to merge into the directory `target`. Raises OSError."""
    if not before:
        history, before = _recover(target, release)
    wanted, updated, skipped = dict(release), {}, []
    databases = Databases(target)
    for path in before | release:
        old, new = _version(before.get(path)), _version(release.get(path))
        known = history.get(path, FileHistory())
        if old == new:
            if known.earlier:
                updated[path] = FileHistory(known.earlier, known.outdated)
            continue
        is_present = _version(read_entry(target, path)) == new
        if new in known.outdated and old != _ABSENT and not is_present:
            wanted[path] = before[path]
            updated[path] = FileHistory(known.earlier, known.outdated, refused=new)
            if new != known.refused:
                skipped.append(path)
        elif new != _ABSENT:
            earlier = [*(version for version in known.earlier if version != old), old][-_VERSIONS_MAX:]
            is_adopted = is_present and new not in earlier and databases.containing(path) is None
            outdated = earlier if is_adopted else [version for version in known.outdated if version != new]
            updated[path] = FileHistory(earlier, outdated)
    return Reconciled(wanted, updated, skipped)


def _recover(target: int, release: ShippedFiles) -> tuple[dict[str, FileHistory], ShippedFiles]:
    """Return the history and the installed files of a directory without a record, such as a moved or restored one.

    Only its files with an adopted edit are known. The others are taken to be the release's.
    """
    marks = ShippedMarks(target)
    history, installed = {}, dict(release)
    for path in release:
        if (outdated := marks.outdated(path)) and (present := read_entry(target, path)) is not None:
            history[path] = FileHistory(outdated, outdated)
            if _version(release[path]) in outdated:
                installed[path] = present
    return history, installed


def _version(entry: Entry | None) -> str:
    return entry.content[:_VERSION_CHARS] if entry is not None and entry.is_file else _ABSENT
