"""Find out whether a node can read, write and delete in a repository.

restic takes a lock, which is a file that it writes and then deletes. What it leaves in the repository decides, not
what the provider says: each has its own words, and restic exits with 0 if it cannot delete its lock.
"""

from __future__ import annotations

import contextlib
import os
import tempfile
import time
from dataclasses import dataclass
from typing import Final

from manor.data.backup.model import BackupFailed, failure_of
from manor.data.backup.restic import QUERY_WITHIN_S, Restic
from manor.model.backup_status import BackupFailure

_WITHIN_S: Final = 10.0  # restic would retry for up to 15 minutes
_SLOWER_THAN_READING: Final = 4  # a busy node or a distant repository gets more time


@dataclass(frozen=True, slots=True)
class Access:
    repository_id: str
    unwritable: BackupFailure | None = None
    forbids_deletion: bool = False


def check_access(restic: Restic) -> Access:
    """Raises BackupFailed only if the repository cannot be read.

    A lost cluster may have left it locked or full, which must not keep its successor from restoring.
    """
    started_at = time.monotonic()
    found = restic.repository_id()
    within_s = min(_WITHIN_S + _SLOWER_THAN_READING * (time.monotonic() - started_at), QUERY_WITHIN_S)
    try:
        earlier = restic.locks(within_s)
        pid, failure = _take_lock(restic, within_s)
        left = restic.find_lock(pid, restic.locks(within_s) - earlier, within_s)
        if left is None:
            return Access(found, unwritable=failure)
        with contextlib.suppress(BackupFailed):  # restic may just have been stopped before it could delete
            restic.run(["unlock"], within_s=within_s)
        return Access(found, forbids_deletion=left in restic.locks(within_s))
    except BackupFailed as error:  # a backup has to read the locks, but a restore does not
        return Access(found, unwritable=failure_of(error))


def _take_lock(restic: Restic, within_s: float) -> tuple[int, BackupFailure | None]:
    """Have restic take a lock and release it. Return the PID by which that lock is known, and any failure."""
    failure = None
    with tempfile.TemporaryFile() as pid:

        def record_pid() -> None:
            os.pwrite(pid.fileno(), b"%d" % os.getpid(), 0)

        try:
            restic.run(["cat", "config"], within_s=within_s, prepare=record_pid)
        except BackupFailed as error:
            failure = failure_of(error)
        return int(pid.read() or 0), failure
