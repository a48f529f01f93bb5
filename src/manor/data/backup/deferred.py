"""A dump that is restored before its service is deployed: the node keeps it, and loads it once it has the image.

The volume does not exist until then, and its pin has `awaits_dump`, so the scheduler starts none of its services.
"""

from __future__ import annotations

import hashlib
import os
import shutil
from pathlib import Path
from typing import Final

import msgspec

from manor.config.errors import ManorError
from manor.data.backup import dumps, isolated, late_logins
from manor.data.backup.model import Restored, Target, has_passed
from manor.data.backup.node import Node, now_ms
from manor.data.backup.snapshots import BackupSnapshot, DumpBackup, SnapshotRecord
from manor.host.kernel.file_systems import sync_file_system
from manor.host.kernel.files import remove_tree
from manor.host.volumes.disk.volume import Volume
from manor.model.backup_status import LoadFailure

RETRY_AFTER_MS: Final = 600_000
TRANSFER: Final = "deferred"


def _directory(target: Target) -> Path:
    """Return where the waiting dump is kept. `manor volumes remove` deletes it too."""
    return Volume(target.path).hidden(".incoming") / "deferred"


def keep(target: Target, snapshot: BackupSnapshot, fetched: Path) -> None:
    """Take over the directory of a downloaded snapshot. Needs the volume's lock."""
    (fetched / "snapshot.json").write_bytes(msgspec.json.encode(snapshot.record()))
    discard(target)
    sync_file_system(fetched.rename(_directory(target)))


def discard(target: Target) -> None:
    remove_tree(_directory(target))


def save_point(target: Target, transfer: str) -> None:
    """Remember the waiting dump, which staging another backup replaces or deletes."""
    kept = _directory(target)
    saved = kept.with_suffix(f".{transfer}")
    if kept.exists() and not saved.exists():
        shutil.copytree(kept, saved, copy_function=os.link)


def end_transfer(target: Target, transfer: str, *, is_committed: bool) -> None:
    """Return to the `save_point`, unless the transfer was committed."""
    saved = _directory(target).with_suffix(f".{transfer}")
    if saved.exists() and not is_committed:
        discard(target)
        saved.rename(_directory(target))
    remove_tree(saved)


def load_if_deployed(node: Node, key: str) -> None:
    """Create the volume from its dump. A failure is recorded in the node's status. Raises ManorError, OSError."""
    with node.locked(key, purpose="the loading of a dump"):
        target, failure = node.target(key), node.status(key).load_failure
        if target.path.exists() or not target.daemons():
            return
        setup = hashlib.sha256(msgspec.json.encode([target.daemons(), target.restore_command])).hexdigest()
        if failure is not None and failure.setup == setup and not has_passed(RETRY_AFTER_MS, failure.time, now_ms()):
            return
        # The service's image has not arrived yet.
        if not isolated.services_writing(target):
            return
        try:
            _stage(node, target)
            node.update_status(key, restored=True, load_failure=None)
            Volume(target.path).activate(TRANSFER)
        except (ManorError, OSError) as error:
            node.update_status(key, load_failure=LoadFailure(time=now_ms(), setup=setup, text=str(error)))
            raise
        discard(target)


def _stage(node: Node, target: Target) -> None:
    kept = _directory(target)
    try:
        snapshot = msgspec.json.decode((kept / "snapshot.json").read_bytes(), type=SnapshotRecord).parse_as(DumpBackup)
    except (FileNotFoundError, msgspec.MsgspecError) as error:
        raise ManorError("this node no longer has the dump; repeat `manor backup restore`") from error
    with Volume(target.path).staging(TRANSFER) as data:
        if target.path.exists():
            raise ManorError("another command has filled the volume")
        scratch = data.with_name("snapshot")
        # An attempt that was killed may have left containers behind.
        isolated.remove_containers(target)
        remove_tree(scratch)
        scratch.mkdir(mode=0o700)
        try:
            os.link(kept / "dump", scratch / "dump")
            (files := scratch / "files").mkdir()
            snapshot.apply_owner(files)
            fetched = Restored(files, scratch / "dump", snapshot.method, snapshot.service, 0, snapshot.has_tables)
            dumps.feed(target, fetched)
            late_logins.request_for_copy(node, target, snapshot, files)
            remove_tree(data)
            files.rename(data)
        finally:
            remove_tree(scratch)
