"""Copy a volume between its node's disk and an RBD image. The old copy is kept.

At most one of the two can be used at any moment, whatever a leader believes, and each step can be repeated:

- Into an image: hide the directory, copy the rest, mark the image `complete`, and move the directory to `.replaced/`.
  While the directory or its hidden form exists, it has the last write.
- Out of one: copy the rest, mark the image `retired`, and rename the copy into place. No node serves a retired image.
  What restores and loads have kept in its `.replaced/` is copied too, so that nothing needs the image afterwards.
"""

from __future__ import annotations

import shutil
from dataclasses import dataclass
from pathlib import Path

from manor.config.display import format_size
from manor.data.storage.file_system_check import ImageDamaged
from manor.host.ceph.programs import StorageError
from manor.host.kernel.file_systems import sync_file_system
from manor.host.kernel.files import exists, remove_tree, write_whole
from manor.host.volumes.disk.volume import Volume, rename_durably
from manor.host.volumes.disk.volumes_dir import make_volumes_dir
from manor.model.volumes.damage import Damage
from manor.model.volumes.space import Space, require_space


def require_live(root: Path) -> None:
    """Check that a mounted RBD image has the volume's last write."""
    if exists(root / "retired"):
        node = (root / "retired").read_text()
        raise StorageError(
            f"its data has moved to the disk of {node}; deploy it with `replicated: false`, "
            f"and start {node} or give it up with `manor node forget {node}`"
        )
    if not exists(root / "complete"):
        raise ImageDamaged(Damage.INCOMPLETE, "its image was never filled")


def is_new(root: Path) -> bool:
    """Return whether an RBD image has never promised to keep unflushed writes.

    The schedule cannot tell, because that of a returning node may be older.
    """
    return exists(root / "new")


def end_first_start(root: Path) -> None:
    (root / "new").unlink(missing_ok=True)


def unhide(local: Volume) -> None:
    """Undo the first step of `Conversion.switch_in`."""
    hidden = local.hidden(".replicating")
    # If both exist, the volume was restored after it was hidden.
    if exists(hidden) and exists(local.path):
        local.set_aside(hidden)
    elif exists(hidden):
        rename_durably(hidden, local.path)


def discard_copy_out(local: Volume) -> None:
    """Delete what a copy to the node's disk has left. Call this only while the RBD image is live."""
    for kind in (".unreplicating", ".keeping"):
        remove_tree(local.hidden(kind))


@dataclass(frozen=True, slots=True)
class Conversion:
    """Moves one volume between its node's disk and an RBD image. Methods raise ManorError and OSError."""

    node: str
    local: Volume
    # The RBD image is mounted here.
    root: Path
    key: str

    @property
    def _in_image(self) -> Volume:
        return Volume(self.root / self.key)

    @property
    def is_retired_here(self) -> bool:
        return self._is_retired_by(self.node)

    def _is_retired_by(self, node: str) -> bool:
        marker = self.root / "retired"
        return exists(marker) and marker.read_text() == node

    def revive(self, lost_on: str) -> None:
        """Serve the RBD image again if the node that has retired it is gone for good."""
        if self._is_retired_by(lost_on):
            (self.root / "retired").unlink()

    def copy_in(self) -> None:
        if not exists(self.local.path):
            # The volume was already switched under an earlier leader.
            require_live(self.root)
            return
        size = self.local.size()
        if size > shutil.disk_usage(self.root).total * 0.9:
            raise StorageError(f"its {format_size(size)} of data do not fit; set a larger `size` in its `x-manor`")
        self._fill_image(self.local, final=False)

    def switch_in(self, *, has_existed: bool) -> None:
        with self.local.locked(purpose="the conversion"):
            unhide(self.local)
            if exists(self.local.path):
                self._move_in()
            elif has_existed:
                require_live(self.root)
            elif not exists(self.root / "complete"):
                make_volumes_dir(self._in_image.path.parent)
                self._mark("new")
                self._mark("complete")

    def _move_in(self) -> None:
        hidden = Volume(self.local.hidden(".replicating"))
        rename_durably(self.local.path, hidden.path)
        try:
            hidden.require_unused()
            self._fill_image(hidden, final=True)
            self._mark("complete")
            self.local.set_aside(hidden.path)
        finally:
            unhide(self.local)

    def _fill_image(self, source: Volume, *, final: bool) -> None:
        for marker in ("complete", "retired"):
            (self.root / marker).unlink(missing_ok=True)
        make_volumes_dir(self._in_image.path.parent)
        source.copy_to(self._in_image.path, final=final)
        sync_file_system(self.root)

    def copy_out(self, *, final: bool = False) -> None:
        try:
            self._copy_replaced()
            # The path is missing if nothing has used the volume yet.
            if exists(self._in_image.path):
                self._copy_to_disk(self._in_image, self.local.hidden(".unreplicating"), final=final)
        except BaseException:
            discard_copy_out(self.local)
            raise

    def _copy_replaced(self) -> None:
        for kept in sorted(self._in_image.path.parent.glob(".replaced/*")):
            target = self.local.hidden(".replaced").with_name(kept.name)
            if kept.is_dir() and not exists(target):
                self._copy_to_disk(Volume(kept), self.local.hidden(".keeping"), final=True)
                rename_durably(self.local.hidden(".keeping"), target)

    def _copy_to_disk(self, source: Volume, directory: Path, *, final: bool) -> None:
        needed = source.size() - (Volume(directory).size() if exists(directory) else 0)
        require_space(self.node, [Space(needed=needed, available=self.local.available())])
        source.copy_to(directory, final=final)
        sync_file_system(directory)

    def switch_out(self) -> None:
        if not self.is_retired_here:
            require_live(self.root)
            self.copy_out(final=True)
            self._mark("retired")
        staged = self.local.hidden(".unreplicating")
        if exists(staged):
            # What is there is a stale copy from before the volume was replicated.
            if exists(self.local.path):
                self.local.set_aside(self.local.path)
            self.local.swap_in(staged)

    def _mark(self, name: str) -> None:
        write_whole(self.root / name, self.node.encode(), durable=True)
