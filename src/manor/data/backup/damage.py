"""Notice that the repository has lost data, and keep new backups from depending on that data.

restic stores nothing that its index lists, so a backup into a damaged repository succeeds and cannot be restored.

So such a backup first rebuilds the index, and fails unless it can read its new snapshot back. `restic check` finds
missing and truncated files; changed bytes are found only when a drill or restore reads them.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from typing import Final

from manor.data.backup.model import BackupFailed
from manor.data.backup.node import Node
from manor.data.backup.restic import RepositoryDamaged
from manor.host.backup_settings import TRANSFER_WITHIN_S
from manor.model.backup_status import RepositoryDamage

_SLOW_CHECK_S: Final = 10.0
_SLOW_CHECK_EVERY_S: Final = 12 * 3600.0


def check_repository(node: Node, key: str) -> RepositoryDamage | None:
    """Run `restic check`, and record the result in the volume's status. Raises BackupFailed."""
    known = node.status(key).damage
    try:
        _check_structure(node)
        if known is not None and known.needs_full_check:
            _run_check(node, "--read-data")
    except RepositoryDamaged as error:
        found = RepositoryDamage(text=str(error), needs_full_check=known is not None and known.needs_full_check)
        return node.update_status(key, damage=found).damage
    except BackupFailed as error:
        if error.cause not in ("killed", "other"):  # a check that runs out of memory must not prevent backups
            raise
        return known
    return node.update_status(key, damage=None).damage


def prepare_backup(node: Node, key: str) -> bool:
    """Return whether the repository is damaged. Its index then no longer lists lost files, so they are stored again."""
    if check_repository(node, key) is None:
        return False
    with contextlib.suppress(BackupFailed):  # `require_readable` decides
        node.restic().run_unlocking(["rebuild-index", "--quiet"])
    return True


def require_readable(node: Node, key: str, snapshot_id: str) -> None:
    """Read a new snapshot back, and forget it if it is damaged. Raises BackupFailed."""
    words = ["dump", "--no-lock", "--no-cache", snapshot_id, "/"]
    try:
        with recording(node, key):
            node.restic().run(words, within_s=TRANSFER_WITHIN_S, discards_output=True)
    except RepositoryDamaged:
        with contextlib.suppress(BackupFailed):
            node.restic().run_unlocking(["forget", snapshot_id])
        raise


@contextlib.contextmanager
def recording(node: Node, key: str) -> Iterator[None]:
    """Remember the damage that reading a snapshot reveals."""
    try:
        yield
    except RepositoryDamaged as error:
        (node.directory / "checked").unlink(missing_ok=True)
        node.update_status(key, damage=RepositoryDamage(text=str(error), needs_full_check=True))
        raise


def _check_structure(node: Node) -> None:
    """Find missing and truncated files. The result for a large repository serves all the backups of a night."""
    stamp = node.directory / "checked"
    if stamp.exists() and 0 <= time.time() - stamp.stat().st_mtime < _SLOW_CHECK_EVERY_S:
        return
    started_at = time.monotonic()
    try:
        _run_check(node)
    except RepositoryDamaged:
        _run_check(node)  # another node may have been pruning
    if time.monotonic() - started_at > _SLOW_CHECK_S:
        stamp.touch()


def _run_check(node: Node, *options: str) -> None:
    """Run `restic check` without a lock, which would be exclusive and stop the backups of other nodes."""
    cache = [] if options else ["--with-cache"]
    node.restic().run(["check", "--no-lock", "--quiet", *cache, *options], within_s=TRANSFER_WITHIN_S)
