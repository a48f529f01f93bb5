"""Staged content that an operation has promised to swap in. Each step can be repeated after a power loss.

It is in `.incoming/NAME/sealed.ID`, where no other command overwrites it. The swap exchanges two directories, so
the inode in the worker's journal tells whether that has happened. A record beside it has the inode too, for the next
node of a replicated volume.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from manor.config.errors import ManorError
from manor.host.kernel.file_systems import exchange
from manor.host.kernel.files import exists, locked_directory, remove_tree, sync_directory, write_whole
from manor.host.volumes.disk.volume import Volume
from manor.host.volumes.presence import Label, write_label
from manor.host.volumes.replaced import replaced_contents


@dataclass(frozen=True, slots=True)
class SealedCopy:
    """Staged content that is made durable and then swapped in. Methods raise ManorError and OSError."""

    volume: Volume
    operation: str

    @property
    def _staging(self) -> Path:
        return self.volume.hidden(".incoming")

    @property
    def _path(self) -> Path:
        return self._staging / f"sealed.{self.operation}"

    @property
    def _record(self) -> Path:
        """Return the record of the last seal. All operations share it, so that none is resumed over a later one."""
        return self._staging / "last-sealed"

    def seal(self, transfer: str) -> int:
        """Take over what a transfer has staged, and return its inode."""
        self.volume.require_unused()
        with locked_directory(self._staging):
            self.volume.require_staged(transfer)
            remove_tree(self._path)
            if exists(self.volume.path):
                self._rehearse()
            (self._staging / "complete").unlink()
            (self._staging / "data").rename(self._path)
            inode = self._path.stat().st_ino
            write_whole(self._record, f"{self.operation} {inode}".encode(), durable=True)
            sync_directory(self._staging)
        return inode

    def _rehearse(self) -> None:
        """Fail now if the swap would, as on NFS, which cannot exchange directories."""
        first, second = self._staging / "first", self._staging / "second"
        first.mkdir(exist_ok=True)
        second.mkdir(exist_ok=True)
        self.volume.hidden(".replaced")
        exchange(first, second)
        first.rmdir()
        second.rmdir()

    def swap(self, inode: int, label: Label) -> Path | None:
        """Make it the volume. Returns where the previous content is now, if there was any."""
        self._exchange(inode)
        write_label(self.volume.path, label)
        return self._keep_previous()

    def resume_swap(self) -> Path | None:
        """Finish a swap as `swap` does, without the worker's journal."""
        operation, _, inode = self._record.read_text().partition(" ")
        if operation != self.operation:
            raise ManorError("a later restore or load has begun")
        self._exchange(int(inode))
        return self._keep_previous()

    def _exchange(self, inode: int) -> None:
        live = self.volume.path
        if _inode(self._path) == inode:
            self.volume.swap_in(self._path)
        elif _inode(live) != inode:
            raise ManorError(f"the new content of {live} is gone; mount its disk, or restore it again")

    def discard(self, inode: int | None) -> None:
        """Delete what was not swapped in. Without `inode`, no swap can have begun."""
        if inode in (None, _inode(self._path)):
            remove_tree(self._path)
        else:
            self._keep_previous()

    def _keep_previous(self) -> Path | None:
        """Set the previous content aside, and return its place, also if an earlier attempt has done that."""
        record = self._staging / "last-replaced"
        if exists(self._path):
            write_whole(record, f"{self.operation} {_inode(self._path)}".encode(), durable=True)
            return self.volume.set_aside(self._path)
        recorded = record.read_text() if exists(record) else ""
        kept = replaced_contents(self.volume.path)
        return next((path for path in kept if recorded == f"{self.operation} {_inode(path)}"), None)


def _inode(path: Path) -> int | None:
    return path.stat().st_ino if exists(path) else None
