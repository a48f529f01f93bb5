"""What a node knows about its volumes at boot, before it has a leader: which ones exist, and which disks hold them.

Both records are outside the volumes' own disk. Without them, a service would start on a new, empty directory when that
disk is not mounted, or on an old copy that the mount has been hiding. A label beside each copy, `.labels/NAME`,
tells an outdated one that has come back with its disk.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import Final

import msgspec

from manor.config.errors import ManorError
from manor.config.ports import VERWALTER_PORT
from manor.host.kernel.files import write_whole
from manor.host.kernel.mounts import read_mounts
from manor.model.volumes.replication import Assignment

OWN_VOLUMES_FILE: Final = "volumes.json"  # beside the service map


class DiskNotMounted(ManorError):
    """A path is below a mount point that used to have volumes, and nothing is mounted there."""


class OutdatedCopy(ManorError):
    """The directory of a volume has content that was replaced or deleted since."""


class Label(msgspec.Struct, frozen=True, kw_only=True):
    """The identity of a copy, when it was last used."""

    id: str
    generation: int


class AgentAddress(msgspec.Struct, frozen=True, kw_only=True):
    """How the programs of a node reach verwalter. All nodes have the same port, and all or none have TLS."""

    host: str | None = None  # where this node's listens; None if it serves plain HTTP on 127.0.0.1
    port: int = VERWALTER_PORT
    tls: bool = False
    ca: str | None = None


class OwnVolumes(msgspec.Struct, frozen=True, kw_only=True):
    """Facts about this node's volumes. verwalter writes this from the schedule."""

    node: str = ""  # this machine's name in the cluster
    existing: list[str] = []  # `SANDBOX/NAME`; no start may create these
    labels: dict[str, Label] = {}
    oldest_copies: dict[str, int] = {}  # see `VolumePin.oldest_copy`
    replicated: dict[str, str] = {}  # of the whole cluster, with their nodes; these are not on this node's disk
    left_at: dict[str, int] = {}  # of the volumes on other nodes: since when a copy here would be stale
    refilled: list[str] = []  # those of them that have got other content since, and so may lack writes of that copy
    must_save: list[str] = []  # their services stop for a copy, so no server is killed before it has saved
    assignments: list[Assignment] = []
    agent: AgentAddress = AgentAddress()
    boot_id: str = ""  # deprecated, and no longer written
    handed_over: list[str] = []  # likewise


def read_own_volumes(path: Path) -> OwnVolumes:
    """Read what the schedule says about this node's volumes; empty without verwalter. Raises OSError."""
    try:
        with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC), "rb") as file:
            return msgspec.json.decode(file.read(os.fstat(file.fileno()).st_size), type=OwnVolumes)
    except (FileNotFoundError, msgspec.MsgspecError):
        return OwnVolumes()


def require_disk(volume: Path, records: Path) -> None:
    """Check that the disks above a volume are mounted, and remember them in `records`. Raises DiskNotMounted."""
    mounted = {mount.target for mount in read_mounts()}
    real = Path(os.path.realpath(volume))
    for directory in (real, *real.parents[:-1]):
        record = records / str(directory).lstrip("/").replace("%", "%25").replace("/", "%2F")
        is_known = os.path.exists(record)
        if str(directory) in mounted and not is_known:
            with contextlib.suppress(OSError):  # a full or read-only root disk must not stop a database
                records.mkdir(parents=True, exist_ok=True)
                write_whole(record, b"", durable=True)
        elif is_known and str(directory) not in mounted:
            raise DiskNotMounted(
                f"the disk at {directory} is not mounted; mount it, or if it is gone for good, delete {record}"
            )


def _label_file(volume: Path) -> Path:
    return volume.parent / ".labels" / volume.name


def read_label(volume: Path) -> Label | None:
    try:
        return msgspec.json.decode(_label_file(volume).read_bytes(), type=Label)
    except (FileNotFoundError, msgspec.MsgspecError):
        return None


def write_label(volume: Path, label: Label) -> None:
    """Write a copy's label. A copy without a label is accepted, so a full disk is no error."""
    with contextlib.suppress(OSError):
        _label_file(volume).parent.mkdir(mode=0o700, exist_ok=True)
        write_whole(_label_file(volume), msgspec.json.encode(label), durable=True)


def remove_label(volume: Path) -> None:
    _label_file(volume).unlink(missing_ok=True)


def require_current(volume: Path, oldest_copy: int) -> None:
    """Refuse a copy that is older than `oldest_copy`. Raises OutdatedCopy, OSError."""
    label = read_label(volume)
    if label is not None and label.generation < oldest_copy:
        raise OutdatedCopy(
            f"{volume} is from before the volume's last restore, move or deletion; "
            f"mount the right disk, or to use this copy all the same, delete {_label_file(volume)}"
        )
