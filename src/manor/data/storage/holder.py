"""Carry out the assignment of one RBD image.

It has its own thread, because any step blocks while Ceph does not respond.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from manor.config.errors import ManorError
from manor.config.polling import polls
from manor.data.storage.attachment import Attachment
from manor.data.storage.conversion import Conversion, discard_copy_out, end_first_start, is_new, require_live, unhide
from manor.data.storage.file_system_check import ImageDamaged
from manor.host.ceph.pool import Pool
from manor.host.ceph.programs import StorageError
from manor.host.journal import log
from manor.host.kernel.files import exists
from manor.host.volumes.attached import attached_path
from manor.host.volumes.disk.sealed_copy import SealedCopy
from manor.host.volumes.disk.volume import Volume
from manor.model.volumes.coordinator import STOP_WITHIN_MS
from manor.model.volumes.damage import Damage
from manor.model.volumes.replication import Assignment, HeldVolume, Stage, describe_earlier_image, volume_of

_POLL_S: Final = 0.25
_RETRY_S: Final = 2.0
_RETRY_COPY_S: Final = 30.0
_STOP_WITHIN_S: Final = STOP_WITHIN_MS / 1000


class Holder:
    """Holds one RBD image on this node.

    The agent sets `assignment`. Without one, the image is released and `run` returns.
    """

    def __init__(self, pool: Pool, image: str, find_local: Callable[[str], Volume], device: Path | None = None) -> None:
        self.assignment: Assignment | None = None
        self.is_shutting_down = False
        self._pool = pool
        self._image = image
        self._key = volume_of(image) or ""
        self._find_local = find_local
        self._attachment = None if device is None else Attachment(pool, self._key, device)
        # A backup may be reading the volume in any of these places.
        self._places = {Volume(attached_path(self._key))}
        self._progress = HeldVolume()
        self._retry_at = 0.0
        self._swap_error = ""

    # These two never block.

    def report(self) -> HeldVolume:
        attachment = self._attachment
        if attachment is None:
            return self._progress
        if attachment.loss:
            return replace(self._progress, is_done=False, error=attachment.loss, damage=0)
        return replace(
            self._progress,
            is_mapped=True,
            is_usable=attachment.is_published,
            exists=attachment.is_published and attachment.exists,
            is_busy=attachment.is_staging or any(volume.is_locked() for volume in self._places),
            size=attachment.size,
            used_percent=attachment.used_percent,
        )

    def guard(self) -> None:
        """Stop the containers on a volume that another node may have changed. lithos then drops their routes."""
        if (attachment := self._attachment) is not None and attachment.loss:
            attachment.withdraw()
            attachment.kill_containers()

    def run(self) -> None:
        while True:
            assignment = self.assignment
            generation = 0 if assignment is None else assignment.generation
            if generation != self._progress.generation:
                self._progress = HeldVolume(generation=generation)
                self._retry_at = 0.0
            try:
                self._release_if_lost()
                if assignment is None:
                    self._adopt_mapping()
                    self._release()
                    return
                if not self._progress.is_done and time.monotonic() >= self._retry_at:
                    self._carry_out(assignment)
                    self._progress = HeldVolume(generation=generation, is_done=True)
                if self._progress.is_done and assignment.swap not in ("", self._progress.swapped):
                    self._resume_swap(assignment.swap)
            except (ManorError, OSError) as error:
                self._fail(str(error), error.damage if isinstance(error, ImageDamaged) else 0)
                time.sleep(_RETRY_S)
            time.sleep(_POLL_S)

    def _fail(self, error: str, damage: int = 0) -> None:
        if error != self._progress.error:
            log.error("%s: %s", self._key, error)
        self._progress = replace(self._progress, is_done=False, error=error, damage=damage)

    def _carry_out(self, assignment: Assignment) -> None:
        match assignment.replication.stage:
            case Stage.COPYING_IN:
                self._retry_at = time.monotonic() + _RETRY_COPY_S
                unhide(self._find_local(self._key))
                self._conversion(self._create(assignment)).copy_in()
            case Stage.SWITCHING_IN:
                conversion = self._conversion(self._create(assignment))
                self._when_unused(conversion.local.require_unused)
                conversion.switch_in(has_existed=assignment.has_existed)
            case Stage.INITIALIZING:
                self._serve(is_first_start=True)
            case Stage.LIVE:
                self._serve()
                # A failure of the node's own disk must not affect a live replicated volume.
                with contextlib.suppress(ManorError, OSError):
                    discard_copy_out(self._find_local(self._key))
            case Stage.GROWING:
                self._require_image()
                self._allocate(assignment.replication.size)
                self._attach().fill_device()
            case Stage.COPYING_OUT:
                self._copy_out(assignment.replication.lost_on)
            case Stage.SWITCHING_OUT:
                # The kernel refuses the release until nothing uses the volume.
                self._release()
                self._conversion(self._attach()).switch_out()
            case _:
                raise StorageError("manor on this node is too old; run `manor setup`")

    def _resume_swap(self, operation: str) -> None:
        """Finish the swap of an interrupted restore or load.

        A failure leaves the volume attached, so that the operator can repeat the restore.
        """
        volume = Volume(attached_path(self._key))
        try:
            with volume.locked(wait=False):
                kept = SealedCopy(volume, operation).resume_swap()
        except (ManorError, OSError) as error:
            if str(error) != self._swap_error:
                log.error("%s: cannot finish its restore or load: %s", self._key, error)
            self._swap_error = str(error)
            time.sleep(_RETRY_S)
        else:
            self._progress = replace(self._progress, swapped=operation, kept=str(kept or ""))

    def _conversion(self, attachment: Attachment) -> Conversion:
        local = self._find_local(self._key)
        self._places = self._places | {local}
        return Conversion(self._pool.config.node, local, attachment.root, self._key)

    def _serve(self, *, is_first_start: bool = False) -> None:
        attachment = self._attach()
        require_live(attachment.root)
        if not is_first_start:
            end_first_start(attachment.root)
        sync = not is_new(attachment.root)
        attachment.publish(sync=sync)
        log.info("%s: attached%s", self._key, "" if sync else ", without `sync` for its first start")

    def _copy_out(self, lost_on: str) -> None:
        conversion = self._conversion(self._attach())
        conversion.revive(lost_on)
        if not conversion.is_retired_here:
            self._serve()
            self._retry_at = time.monotonic() + _RETRY_COPY_S
            conversion.copy_out()

    def _create(self, assignment: Assignment) -> Attachment:
        if not assignment.has_existed:
            self._refuse_to_hide_data()
        self._allocate(assignment.replication.size)
        has_source = not assignment.has_existed or exists(self._find_local(self._key).path)
        attachment = self._attach(may_format=has_source)
        attachment.fill_device()
        return attachment

    def _refuse_to_hide_data(self) -> None:
        """Raise StorageError if the pool has another RBD image of this volume.

        The cluster may have lost its state, or a deletion may have failed.
        """
        for image in self._pool.images():
            if image != self._image and volume_of(image) == self._key:
                raise StorageError(describe_earlier_image(image))

    def _allocate(self, size: int) -> None:
        if self._attachment is None or self._attachment.size < size:
            self._release()
            self._pool.allocate(self._image, size)

    def _adopt_mapping(self) -> None:
        """Take over an existing mapping, which may have succeeded although its command has failed."""
        if self._attachment is None and (device := self._pool.mapped().get(self._image)):
            self._attachment = Attachment(self._pool, self._key, device)

    def _attach(self, *, may_format: bool = False) -> Attachment:
        self._adopt_mapping()
        if self._attachment is None:
            self._attachment = Attachment(self._pool, self._key, self._map())
        if not self._attachment.is_mounted:
            if may_format:
                self._attachment.format_if_blank()
            self._attachment.mount()
        return self._attachment

    def _map(self) -> Path:
        try:
            return self._pool.map(self._image)
        except StorageError:
            self._require_image()
            raise

    def _require_image(self) -> None:
        if self._image not in self._pool.images():
            raise ImageDamaged(Damage.IMAGE_MISSING, f"the pool has no image {self._image}")

    def _release_if_lost(self) -> None:
        if self._attachment is not None and self._attachment.loss:
            self._fail(self._attachment.loss)
            self._retry_at = 0.0
            self._release()

    def _release(self) -> None:
        """Release the RBD image. Its containers get time to stop, unless it is lost or the agent is shutting down."""
        if (attachment := self._attachment) is None:
            return
        force_at = time.monotonic() + _STOP_WITHIN_S

        def release() -> None:
            attachment.release(force=bool(attachment.loss) or self.is_shutting_down or time.monotonic() > force_at)

        self._when_unused(release)
        self._attachment = None
        log.info("%s: released", self._key)

    def _when_unused(self, action: Callable[[], None]) -> None:
        """Repeat an action that fails while containers use the volume, unless the leader wants something else now."""
        for _ in polls(_STOP_WITHIN_S, _POLL_S):
            try:
                return action()
            except (ManorError, OSError):
                if self.assignment is not None and self.assignment.generation != self._progress.generation:
                    raise
        return action()
