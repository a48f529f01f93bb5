"""RUNTIME_DIR/shipped-updates/SANDBOX.json: what the latest updates of written shipped volumes skipped or set aside."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Final, Literal

import msgspec

from manor.config.errors import name_first
from manor.host.kernel.files import locked_directory, write_whole

PATHS_MAX: Final = 20  # of each kind, in one update
LEFT_BYTES_MAX: Final = 16_000  # as JSON
_UPDATES_MAX: Final = 100

EntryKind = Literal["directory", "file", "executable", "symlink"]


class Entry(msgspec.Struct, frozen=True, array_like=True):
    """A shipped file. `content` is a file's SHA-256 or a symlink's target."""

    kind: EntryKind
    content: str = ""
    size: int = 0
    mtime_ns: int = 0

    @property
    def is_file(self) -> bool:
        return self.kind in ("file", "executable")

    def is_same(self, other: Entry | None) -> bool:
        return other is not None and (self.kind, self.content) == (other.kind, other.content)


# The keys are relative paths, with parents first.
ShippedFiles = dict[str, Entry]


class ShippedUpdate(msgspec.Struct, frozen=True, kw_only=True):
    """One update of a volume's shipped files.

    Attributes:
        at: ms since 1970, on the node's clock.
        databases: those to which the release's changes were not applied.
        conflicts: files that both the release and the service have changed; the service's version stays.
        blocked: the conflicts at which one side has a directory, and the other something else.
        unlisted: how many more databases and conflicts there are.
        missed: the first skipped or left paths whose change has never reached the volume. Others may have been
            installed for a job and then written to, or the release does not change them.
        replaced_dir: the directory on the node that has the files which were replaced or deleted.
        left: the first of the `left_count` files that stay although the release no longer has them. A prediction has
            no databases, and as many of the others as fit into `LEFT_BYTES_MAX`, so that one command can delete them.
    """

    volume: str
    at: int
    databases: list[str] = []
    conflicts: list[str] = []
    blocked: list[str] = []
    unlisted: int = 0
    missed: list[str] = []
    replaced_dir: str | None = None
    left: list[str] = []
    left_count: int = 0

    def describe_skipped(self) -> Iterator[str]:
        for path in self.databases:
            subject = "the directory" if path == "." else f"`{path}`"
            yield f"{subject} stays as it is, because it is a database; if the service only reads it, mount it `:ro`"
        for path in self.conflicts:
            yield f"`{path}` is not updated, because the service or a restore has changed it; `manor cp` replaces it"
        if self.unlisted:
            yield f"{self.unlisted} more files are not updated"
        if self.left:
            names = name_first([f"`{path}`" for path in self.left], 3, unlisted=self.left_count - len(self.left))
            yield f"untracked files that this release lacks are kept: {names}; `manor run SERVICE rm FILE` deletes one"

    def describe_replaced(self) -> Iterator[str]:
        if self.replaced_dir is not None:
            yield f"replaced and deleted files are kept in {self.replaced_dir}"


def read_shipped_updates(directory: Path, sandbox: str) -> list[ShippedUpdate]:
    """Read the recorded updates, oldest first. Needs no root. Raises OSError."""
    try:
        return msgspec.json.decode((directory / f"{sandbox}.json").read_bytes(), type=list[ShippedUpdate])
    except (FileNotFoundError, msgspec.MsgspecError):
        return []


def append_shipped_update(directory: Path, sandbox: str, update: ShippedUpdate) -> None:
    """Record an update of shipped files. Raises OSError."""
    directory.mkdir(exist_ok=True)
    directory.chmod(0o755)
    lock = directory / ".lock"  # private, so that no reader can hold up a start
    lock.mkdir(mode=0o700, exist_ok=True)
    with locked_directory(lock):
        updates = [*read_shipped_updates(directory, sandbox), update]
        write_whole(directory / f"{sandbox}.json", msgspec.json.encode(updates[-_UPDATES_MAX:]))
