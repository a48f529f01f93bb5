"""Give a database its own passwords if it was copied into a project that was not deployed.

The restore marks the content (`host/volumes/pending_logins.py`), and lithos keeps the project's daemons off it. Once
the project is deployed, the backup daemon starts the database in isolation, sets the logins, and deletes the mark.
"""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from manor.data.backup import inside, isolated, logins
from manor.data.backup.model import Target, has_passed
from manor.data.backup.node import Node, now_ms
from manor.data.backup.snapshots import BackupSnapshot
from manor.data.backup.staged_server import set_logins_in_place
from manor.host.databases.survey import find_servers
from manor.host.journal import log
from manor.host.kernel.file_systems import sync_file_system
from manor.host.volumes.pending_logins import FILE_NAME, PendingLogins, read_pending_logins, write_pending_logins
from manor.lithos.validation.results import Instance

_RETRY_AFTER_MS: Final = 60_000


def request_if_undeployed(node: Node, target: Target, snapshot: BackupSnapshot, content: Path) -> None:
    """Mark staged content whose logins could not be set, because it has no service yet. Raises OSError."""
    if isolated.database_service(target) is None and node.config_file.exists():
        request_for_copy(node, target, snapshot, content)


def request_for_copy(node: Node, target: Target, snapshot: BackupSnapshot, content: Path) -> None:
    """Mark staged content if it has another project's database, or that of a quiet copy. Raises OSError."""
    schedule = node.schedule()
    restores = (one for one in schedule.operations.values() if not one.has_ended and target.key in one.volumes)
    is_quiet = schedule.quiet_source(target.sandbox) is not None or any(restore.copy_of for restore in restores)
    is_copy = is_quiet or snapshot.volume.partition("/")[0] != target.sandbox
    if is_copy and any(server.logins for server in find_servers(content).values()):
        write_pending_logins(content, PendingLogins(logins=snapshot.logins, login=snapshot.login))


def set_if_deployed(node: Node, key: str) -> None:
    """Set the logins of a marked volume. A failure is recorded in the mark. Raises ManorError, OSError."""
    if not _is_due(node.target(key)):
        return
    with node.locked(key, purpose="the setting of its passwords") as directory:
        target = node.target(key)
        pending, service = read_pending_logins(target.path), isolated.database_service(target)
        # An attempt that was killed may have left its container behind.
        isolated.remove_containers(target)
        # The service's image may not have arrived yet, and a one-off container may run a server of its own.
        if pending is None or service is None or inside.containers_using(target):
            return
        deployed = logins.deployed_logins(target, node.config().repository.key)
        failure = ""
        # An earlier attempt may have been killed while the server's access rules were open. Another one restores them.
        if pending.setup or logins.may_differ(pending, deployed, is_own=False):
            pending = replace(pending, setup=_digest_of(target))
            write_pending_logins(target.path, pending)
            failure = _set_logins(target, service, pending, directory / "logins.log")
        if failure:
            log.error("%s: cannot set the database's passwords: %s", key, failure)
        # As after a restore into a deployed project, only passwords that are known to differ make this an error.
        if failure and pending.logins not in ("", deployed.digest):
            write_pending_logins(target.path, replace(pending, failure=failure, failed_ts=now_ms()))
            return
        # The server's own access rules must be back on the disk before anything may start it.
        sync_file_system(target.path)
        (target.path / FILE_NAME).unlink()


def _is_due(target: Target) -> bool:
    pending = read_pending_logins(target.path)
    if pending is None or not target.daemons():
        return False
    return pending.setup != _digest_of(target) or has_passed(_RETRY_AFTER_MS, pending.failed_ts, now_ms())


def _digest_of(target: Target) -> str:
    return hashlib.sha256(msgspec.json.encode(target.daemons())).hexdigest()


def _set_logins(target: Target, service: Instance, pending: PendingLogins, server_log: Path) -> str:
    """Return why the logins could not be set, or nothing."""
    try:
        notes = set_logins_in_place(target, service, pending.login, server_log)
    finally:
        server_log.unlink(missing_ok=True)
    if notes.logins:
        log.info("%s: the database's logins now have the deployed passwords: %s", target.key, notes.logins)
    return notes.login_failure
