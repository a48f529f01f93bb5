"""How the other programs of a node see the replicated volumes that `manor.data.storage` has attached.

They reach a volume through a symbolic link to a directory inside its file system. While it is not attached, the link
dangles, so not even `mkdir -p` can put an empty directory in its place.
"""

from __future__ import annotations

import time
from pathlib import Path
from typing import Final

import msgspec

from manor.config.errors import ManorError
from manor.host.kernel.files import exists
from manor.host.volumes.presence import OwnVolumes
from manor.model.volumes.node_copies import shared_name
from manor.model.volumes.replication import StorageReport, volume_of

RUNTIME_DIRECTORY: Final = Path("/run/manor-storage")
STATUS_FILE: Final = RUNTIME_DIRECTORY / "status.json"
_STATUS_AGE_MAX_S: Final = 30.0


class NotAttached(ManorError):
    """A replicated volume cannot be used on this node now."""


class StorageStatus(msgspec.Struct, frozen=True, kw_only=True):
    at: float  # by the monotonic clock
    report: StorageReport
    replicated: list[str] = []  # a directory of such a name on the node's disk is not the volume

    def volume_names(self, sandbox: str, on_disk: list[str]) -> list[str]:
        """Return the volumes of a sandbox that this node has."""
        keys = {f"{sandbox}/{name}" for name in on_disk}.difference(self.replicated)
        keys.update(volume_of(image) or "" for image, held in self.report.held.items() if held.exists)
        return sorted(key.partition("/")[2] for key in keys if key.startswith(f"{sandbox}/"))

    def hidden_copies(self, sandbox: str, on_disk: list[str]) -> list[str]:
        """Return the volumes that `volume_names` leaves out, as `SANDBOX/NAME`."""
        return sorted({f"{sandbox}/{name}" for name in on_disk}.intersection(self.replicated))


def read_storage_status(path: Path = STATUS_FILE) -> StorageStatus | None:
    """Read the storage agent's status; None unless storage is enabled.

    The volumes of an agent that has stopped are not usable: nothing guards them.
    """
    try:
        status = msgspec.json.decode(path.read_bytes(), type=StorageStatus)
    except (OSError, msgspec.MsgspecError):
        return None
    if time.monotonic() - status.at <= _STATUS_AGE_MAX_S:
        return status
    report = msgspec.structs.replace(status.report, is_running=False, pool=None, held={})
    return msgspec.structs.replace(status, report=report)


def attached_path(key: str) -> Path:
    """Return where a replicated volume is attached. The path ends in `SANDBOX/NAME`, and its parent is the link."""
    return RUNTIME_DIRECTORY / "volumes" / key.partition("/")[2] / key


def default_local_path(key: str) -> Path:
    """Return where a node's own disk has a volume, unless its sandbox has another `volumes-dir`."""
    return Path("/var/lib/manor/volumes", shared_name(key))


def replicated_path(key: str, own: OwnVolumes) -> Path | None:
    """Return the path of a replicated volume; None if it is on the node's own disk. Raises NotAttached."""
    if key not in own.replicated:
        return None
    if own.replicated[key] != own.node:
        raise NotAttached(f"{key} is replicated, and is in use on {own.replicated[key]}")
    path = attached_path(key)
    if not exists(path.parent):
        remedy = "see `manor storage status`, and `manor storage abandon --help` if its image is damaged"
        raise NotAttached(f"{key} is replicated, and is not attached now; {remedy}")
    return path
