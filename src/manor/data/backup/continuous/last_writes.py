"""Complete the continuous backup of a volume that is about to be deleted.

verwalter runs this program as root, with `SANDBOX/NAME`. It prints the cause of a failure, and then exits with 1.
"""

from __future__ import annotations

import sys
from pathlib import Path

from manor.config.errors import ManorError
from manor.data.backup.continuous import increments, maintenance, moments, wal_files
from manor.data.backup.continuous.model import Listing
from manor.data.backup.continuous.repository import list_continuous
from manor.data.backup.continuous.stream_checks import read_own_control
from manor.data.backup.methods import is_excluded
from manor.data.backup.model import BackupFailed, failure_of
from manor.data.backup.node import Node
from manor.model.volumes.pin import State, VolumePin


def store_last_writes(node: Node, key: str) -> None:
    """Take a last increment, however long that takes, unless the repository has all of the volume's WAL.

    Raises ManorError, OSError.
    """
    if not node.has_continuous_backups():
        return
    pin = node.pin(key)
    if pin is None or pin.host != node.name:
        raise ManorError(f"{node.name} does not have the live copy")
    target = node.target(key)
    if is_excluded(target) or pin.state is State.AWAITING_DUMP or not target.path.exists():
        return
    listing = list_continuous(node.restic()).of_volume(key)
    if _is_streamed(listing, target.path, pin):  # another upload would date the database after its project's files
        return
    maintenance.upload_wal(node, target.sandbox)
    if listing.pieces and _is_streamed(list_continuous(node.restic()).of_volume(key), target.path, pin):
        return
    increment = increments.back_up_changes(node, key, is_streamable=False, is_last=True)
    if increment.protected_until is None:
        raise BackupFailed("method", increment.obstacle)


def _is_streamed(listing: Listing, volume: Path, pin: VolumePin) -> bool:
    """Return whether a stream leads from a base to the end of the WAL that is in the volume."""
    for pieces in listing.streams().values():
        stream = pieces[0].stream
        if (control := read_own_control(stream, volume, pin)) is not None:
            end = wal_files.server_end(volume, stream, control.checkpoint)
            if moments.reaches_position(listing, pieces, end):
                return True
    return False


def main() -> int:
    try:
        store_last_writes(Node(), sys.argv[1])
    except (ManorError, OSError) as error:
        print(failure_of(error).text)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
