"""`manor deploy --backup`: back up the volumes of the roles that are about to change."""

from __future__ import annotations

from collections.abc import Iterable

from manor.cli.backup_nodes import BackupNodes
from manor.cli.volume_transfer import Transfer
from manor.config.errors import ManorError
from manor.verwalter.schedule import found_at


def back_up_roles(transfer: Transfer, roles: Iterable[str]) -> None:
    """Raises ManorError at the first backup that fails."""
    schedule = transfer.schedule()
    sandboxes = {found_at(schedule, "roles", role, "sandbox") for role in roles}
    for key, pin in sorted(transfer.pins().items()):
        if pin.exists and key.partition("/")[0] in sandboxes:
            try:
                snapshot = BackupNodes(transfer).back_up(key)
            except ManorError as error:
                raise ManorError(f"nothing was deployed, because the backup of {key} failed: {error}") from error
            if snapshot is not None:
                transfer.say(f"{key}: saved as {snapshot.id[:8]} ({snapshot.method})")
