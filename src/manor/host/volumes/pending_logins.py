"""The file `.manor-logins` at the top of a volume: its database was copied from another project, with its passwords.

lithos starts no daemon on such a volume. `data/backup/late_logins.py` sets the passwords, and deletes the file.
The file is inside the volume, so that it stays with the content through a swap, a move and a conversion. A container
can therefore write it too, which only makes the node set the passwords that the container is deployed with.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

import msgspec

from manor.host.kernel.files import closing_fd, write_whole

FILE_NAME: Final = ".manor-logins"
_BYTES_MAX: Final = 65_536


class PendingLogins(msgspec.Struct, frozen=True, kw_only=True):
    # These two fields are those of the backup.
    logins: str = ""
    login: str = ""
    # This is a digest of the service's settings in the last attempt, and is empty before the first.
    setup: str = ""
    failure: str = ""
    failed_ts: int = 0


def read_pending_logins(volume: Path) -> PendingLogins | None:
    """Return the volume's record, or None if it has no valid one."""
    try:
        with closing_fd(os.open(volume / FILE_NAME, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)) as file:
            return msgspec.json.decode(os.read(file, _BYTES_MAX), type=PendingLogins)
    except (OSError, ValueError, msgspec.MsgspecError):
        return None


def write_pending_logins(volume: Path, pending: PendingLogins) -> None:
    write_whole(volume / FILE_NAME, msgspec.json.encode(pending), durable=True)


def describe_failure(volume: Path, pending: PendingLogins) -> str:
    return (
        f"manor cannot set its database's passwords ({pending.failure});"
        f" deploy the passwords of the copied project, or delete {volume / FILE_NAME} to start with those"
    )
