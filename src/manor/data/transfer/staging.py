"""Put a volume's next content beside it: from a move's source, a backup, an upload, earlier content, or nothing."""

from __future__ import annotations

import contextlib
import fcntl
import sys
from dataclasses import dataclass
from functools import partial

from manor.config.errors import ManorError
from manor.data.backup import isolated, restore
from manor.data.backup.content_check import check_staged
from manor.data.backup.deferred import end_transfer, save_point
from manor.data.backup.model import DumpDeferred
from manor.data.backup.node import Node
from manor.data.backup.snapshots import BackupSnapshot, StoredBackup
from manor.data.transfer.agents import Agents
from manor.data.transfer.channel import Pass, pull
from manor.data.transfer.order import Content, Order
from manor.host.kernel.files import exists, locked_directory, remove_tree
from manor.host.kernel.mounts import is_mount_point
from manor.host.volumes.disk.volume import Volume
from manor.host.volumes.presence import require_current
from manor.host.volumes.replaced import replaced_contents
from manor.model.volumes.operation import Step
from manor.model.volumes.space import Space, require_space
from manor.verwalter.volume_files import find_volume


@dataclass(frozen=True, slots=True)
class Stager:
    """Stages the new content of volumes. Methods raise ManorError and OSError."""

    order: Order
    node: Node
    agents: Agents

    def volume(self, key: str) -> Volume:
        return find_volume(self.node.master, key)

    def prepare(self) -> list[str]:
        """Do what is possible while the services run. Returns the volumes whose dump waits for a deployment."""
        for step in (*self.order.incoming, *self.order.outgoing):
            if is_mount_point(path := self.volume(step.volume).path):
                raise ManorError(f"{path} is a mount point, which cannot be renamed; mount its disk at {path.parent}")
        for step in self.order.outgoing:
            pin = self.node.pin(step.volume)
            require_current(self.volume(step.volume).path, 0 if pin is None else pin.oldest_copy)
        deferred = []
        for step in self.order.incoming:
            try:
                if step.source:
                    self._copy(step, "send")
                else:
                    self._fill(step.volume, self.order.contents[step.volume])
            except DumpDeferred:
                deferred.append(step.volume)
        return deferred

    def finish(self, step: Step) -> str:
        """Do the rest, now that the services are stopped. Returns the id of the transfer that has staged it."""
        if step.source:
            has_links = self.volume(step.volume).staged_links() != "none"
            self._copy(step, "send-final" if has_links else "send-in-place")
        return self._transfer_id(step)

    def _transfer_id(self, step: Step) -> str:
        return self.order.contents.get(step.volume, Content()).upload or self.order.id

    def sender_command(self, key: str, kind: Pass) -> list[str]:
        if key not in (step.volume for step in self.order.outgoing):
            raise ManorError(f"{key} is not part of this move")
        return self._command(kind, key)

    def discard(self, step: Step, *, is_committed: bool) -> None:
        """Free the space of an attempt that has failed, unless another command has staged something since."""
        end_transfer(self.node.target(step.volume), self.order.id, is_committed=is_committed)
        staging = self.volume(step.volume).hidden(".incoming")
        complete = staging / "complete"
        with (
            contextlib.suppress(FileNotFoundError, BlockingIOError),
            locked_directory(staging, fcntl.LOCK_EX | fcntl.LOCK_NB),
        ):
            if exists(complete) and complete.read_text() != self._transfer_id(step):
                return
            if exists(staging / "snapshot/dump"):
                isolated.remove_containers(self.node.target(step.volume))
            complete.unlink(missing_ok=True)
            for name in ("data", "snapshot"):
                remove_tree(staging / name)

    def _command(self, operation: str, key: str) -> list[str]:
        program = [sys.executable, "-Im", "manor.verwalter.volume_files", f"--master={self.node.master}"]
        return [*program, "--", operation, key, self.order.id]

    def _copy(self, step: Step, kind: Pass) -> None:
        send = partial(self.agents.exchange, step.source)
        pull(send, self.order.key, step.volume, kind, self._command("receive", step.volume))

    def _fill(self, key: str, content: Content) -> None:
        if content.snapshot is not None:
            snapshot = content.snapshot.parse()
            if isinstance(snapshot, StoredBackup) and snapshot.node != self.node.name:
                self._download(snapshot)
            # Loading can be deferred only if backups are enabled, because the backup daemon does it.
            may_defer = content.may_defer and exists(self.node.config_file)
            save_point(self.node.target(key), self.order.id)
            restore.stage(self.node, snapshot, key, self.order.id, may_defer=may_defer)
        elif content.kept:
            self._copy_kept(key, content.kept)
        elif content.upload:
            # The upload is checked before any service is stopped for it.
            self.volume(key).require_staged(content.upload)
        else:
            with self.volume(key).staging(self.order.id) as data:
                remove_tree(data)
                data.mkdir()

    def _copy_kept(self, key: str, name: str) -> None:
        """Stage a copy of earlier content. The original stays, because its last increment may not be taken yet."""
        volume = self.volume(key)
        source = next((Volume(path) for path in replaced_contents(volume.path) if path.name == name), None)
        if source is None:
            remedy = "if the volume has moved since, move it back; otherwise restore a backup with --at"
            raise ManorError(f"the earlier content of {key} is no longer in .replaced/{name}; {remedy}")
        require_space(self.node.name, [Space(needed=source.size(), available=volume.available())])
        with volume.staging(self.order.id) as data:
            remove_tree(data)
            source.copy_to(data, final=True)
            check_staged(self.node.target(key))

    def _download(self, stored: BackupSnapshot) -> None:
        directory = self.node.uploads / stored.volume
        remove_tree(directory)
        self.node.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        directory.mkdir(mode=0o700, parents=True)
        with (directory / stored.id).open("wb") as file:
            self.agents.download(stored, file)
