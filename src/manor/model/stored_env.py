"""The private files and variables that `manor env` keeps in the cluster, and how two copies merge.

Each variable of an env file is an entry of its own, so concurrent changes to different variables all last. Of two
changes to one entry, the higher revision wins. A removal leaves a tombstone, so a stale copy revives nothing.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Annotated, Final, Literal, TypeAlias

import msgspec
from msgspec import Meta, Struct

WHOLE_FILE: Final = ""  # in place of a variable's name: the entry of the file itself
PROJECT_BYTES_MAX: Final = 2 << 20  # as JSON
_HISTORY_MAX: Final = 500  # changes of one project

FileKind: TypeAlias = Literal["env", "raw-env", "file", "executable"]


class EnvEntry(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A file's content, or one assignment of an env file. The audit log masks fields named `secret`."""

    file: Annotated[str, Meta(pattern=r"^[^/\x00-\x1f\x7f][^\x00-\x1f\x7f]{0,255}\Z")]  # relative to the project
    name: Annotated[str, Meta(pattern=r"^[\w.\[\]-]{0,256}\Z")] = WHOLE_FILE
    secret: bytes | None = None  # None once it is removed; empty for an env file itself
    kind: FileKind = "env"
    position: int = 0  # in its file: a value can refer to earlier ones
    revision: int = 0  # the node sets it

    @property
    def key(self) -> tuple[str, str]:
        return self.file, self.name


class EnvChange(Struct, frozen=True, order=True, kw_only=True):
    """Who changed which variable or file. It has no value."""

    revision: int
    at: int  # ms since 1970
    by: str
    file: str
    name: str
    action: Literal["added", "changed", "removed"]


class ProjectEnv(Struct, frozen=True, kw_only=True):
    entries: list[EnvEntry] = []  # sorted by key
    history: list[EnvChange] = []  # oldest first

    @property
    def revision(self) -> int:
        return max((entry.revision for entry in self.entries), default=0)

    @property
    def live(self) -> list[EnvEntry]:
        """The entries that are not removed, in the order of their files' lines."""
        found = (entry for entry in self.entries if entry.secret is not None)
        return sorted(found, key=lambda entry: (entry.file, bool(entry.name), entry.position, entry.name))

    @property
    def files(self) -> dict[str, list[EnvEntry]]:
        files: dict[str, list[EnvEntry]] = {}
        for entry in self.live:
            files.setdefault(entry.file, []).append(entry)
        return files


class EnvEdit(Struct, frozen=True):
    """The request that stores entries, or removes those without a `secret`."""

    entries: list[EnvEntry]


class ClusterEnv(Struct, frozen=True, kw_only=True):
    version: Literal[1] = 1
    projects: dict[str, ProjectEnv] = {}


class EnvBackup(Struct, frozen=True, kw_only=True):
    """A project's entries in the off-site repository."""

    id: str
    project: str
    cluster: str
    revision: int  # about the time of the last change


def merge_envs(one: ClusterEnv, other: ClusterEnv) -> ClusterEnv:
    """Keep the latest revision of each entry, and the latest history. Commutative, associative and idempotent."""
    projects = dict(one.projects)
    for name, theirs in other.projects.items():
        ours = projects.get(name, ProjectEnv())
        if ours == theirs:
            projects[name] = ours
            continue
        ranked = sorted([*ours.entries, *theirs.entries], key=_rank)
        latest = {entry.key: entry for entry in ranked}
        history = sorted({*ours.history, *theirs.history})[-_HISTORY_MAX:]
        projects[name] = ProjectEnv(entries=[latest[key] for key in sorted(latest)], history=history)
    return ClusterEnv(projects=projects)


def _rank(entry: EnvEntry) -> tuple[int, bytes]:
    return entry.revision, msgspec.json.encode(entry)


def revise_entries(present: ProjectEnv, entries: Iterable[EnvEntry], by: str, now: int) -> ProjectEnv:
    """Return the change to merge. It wins over all that is `present`, even if the clock went backwards."""
    revision = max(now, present.revision + 1)
    wanted = {entry.key: msgspec.structs.replace(entry, revision=revision) for entry in entries}
    history = [
        EnvChange(revision=revision, at=now, by=by, file=entry.file, name=entry.name, action=action)
        for entry, action in describe_edit(present, wanted.values())
    ]
    return ProjectEnv(entries=[wanted[key] for key in sorted(wanted)], history=sorted(history))


def describe_edit(
    present: ProjectEnv, entries: Iterable[EnvEntry]
) -> Iterator[tuple[EnvEntry, Literal["added", "changed", "removed"]]]:
    """Yield the entries that make a difference, other than to the order of lines."""
    live = {entry.key: entry for entry in present.live}
    for entry in entries:
        before = live.get(entry.key)
        if before is None:
            if entry.secret is not None:
                yield entry, "added"
        elif entry.secret is None:
            yield entry, "removed"
        elif (entry.secret, entry.kind) != (before.secret, before.kind):
            yield entry, "changed"


def edit_towards(present: ProjectEnv, files: Mapping[str, list[EnvEntry]]) -> list[EnvEntry]:
    """Return the entries that give these files exactly this content. Other files stay as they are."""
    live = {entry.key: msgspec.structs.replace(entry, revision=0) for entry in present.live if entry.file in files}
    wanted = {entry.key: msgspec.structs.replace(entry, revision=0) for file in files.values() for entry in file}
    removed = [EnvEntry(file=file, name=name) for file, name in live if (file, name) not in wanted]
    return [*(entry for key, entry in wanted.items() if live.get(key) != entry), *removed]
