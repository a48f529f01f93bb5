"""The records of a replicated volume: what the leader wants of its node, and what that node reports."""

import hashlib
import re
from enum import IntEnum
from typing import Final

import msgspec

SIZE_DEFAULT: Final = 5 << 30
SIZE_MIN: Final = 128 << 20
SIZE_MAX: Final = 64 << 40
COPIES: Final = 3
_IMAGE: Final = re.compile(r"(\w[\w.-]*)\+(\w[\w.-]*)\+[0-9a-f]{8}", re.ASCII)


class Stage(IntEnum):
    """The stage of a volume's replication.

    Stored as a plain number, so that a new stage cannot make a leader discard the state.
    """

    COPYING_IN = 10  # its services run on the node's own disk
    SWITCHING_IN = 20  # they are stopped for the rest of the copy; a new volume starts here
    INITIALIZING = 25  # its services start for the first time, and only what they flush is safe
    LIVE = 30
    GROWING = 40  # they are stopped, because Ceph does not resize an RBD image that is mapped exclusively
    COPYING_OUT = 50  # they run on the RBD image
    SWITCHING_OUT = 60


_ACTIVITIES: Final[dict[int, str]] = {
    Stage.COPYING_IN: "being copied to replicated storage",
    Stage.SWITCHING_IN: "being set up on replicated storage",
    Stage.INITIALIZING: "being initialized by its services",
    Stage.GROWING: "growing",
    Stage.COPYING_OUT: "being copied to its node's disk",
    Stage.SWITCHING_OUT: "switching to its node's disk",
}


class _Record(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A part of the schedule or of a report."""


class Replication(_Record, frozen=True, kw_only=True):
    """The part of a pin that makes a volume replicated. Each change of stage begins a generation."""

    image: str
    size: int
    stage: int
    previous_size: int = 0  # while it grows
    error: str = ""  # why the last stage was given up
    waits_for: str = ""  # what keeps the leader from stopping its services for the next stage
    obstacle: str = ""  # why no other node could take over
    failing_ts: int | None = None  # since when its node fails to attach it
    copied_to: str = ""  # the last node that began to switch it to its disk, and may have retired the RBD image
    lost_on: str = ""  # that node, once it is forgotten: the RBD image is then the newest copy after all

    @property
    def is_local(self) -> bool:
        """Return whether its services still mount the directory on its node's disk."""
        return self.stage == Stage.COPYING_IN

    @property
    def is_served(self) -> bool:
        """Return whether its services may run on the RBD image."""
        return self.stage in (Stage.INITIALIZING, Stage.LIVE, Stage.COPYING_OUT)

    @property
    def is_movable(self) -> bool:
        """Return whether the RBD image is known to have every write, so that any node may attach it."""
        return self.is_served or self.stage == Stage.GROWING

    @property
    def activity(self) -> str:
        return _ACTIVITIES.get(self.stage, "being attached")


class Assignment(_Record, frozen=True, kw_only=True):
    """What the schedule asks of the node that a replicated volume is pinned to."""

    replication: Replication
    generation: int
    has_existed: bool
    swap: str = ""  # a committed restore or load whose worker has not finished it


class HeldVolume(_Record, frozen=True, kw_only=True):
    """A node's report on an RBD image that it has, wants, or is releasing."""

    generation: int = 0  # of the assignment that `is_done` and `error` are about
    is_done: bool = False
    error: str = ""
    is_mapped: bool = False  # and it responds
    is_usable: bool = False  # containers may mount it
    exists: bool = False  # the RBD image has the volume's directory
    is_busy: bool = False  # with a backup or an upload
    size: int = 0
    used_percent: int = 0  # of its space or inodes, rounded down to a multiple of 5
    swapped: str = ""  # `Assignment.swap`, once that is done
    kept: str = ""  # the directory with the content from before that
    damage: int = 0  # a `Damage`, if that is the cause of `error`


class PoolHealth(_Record, frozen=True, kw_only=True):
    """The pool as one node has observed it."""

    error: str = ""  # it cannot be written to or locked
    down: list[str] = []  # storage nodes with a daemon that is down
    is_clean: bool = False  # everything has all its copies
    is_recovering: bool = False  # some daemon that is up lacks writes
    is_nearly_full: bool = False
    capacity: int = 0  # the most that all RBD images together may have
    images: dict[str, int] = {}  # name -> size
    unmapped: list[str] = []  # the RBD images that no responding client has open

    @property
    def unallocated(self) -> int:
        return max(0, self.capacity - sum(self.images.values()))

    def risk_of_losing(self, node: str) -> str | None:
        """Return why a storage node must not go down now; None if the others have every write."""
        if others := [name for name in self.down if name != node]:
            return f"the copy on {' and '.join(others)} is missing"
        if self.error:
            return self.error
        if self.is_recovering or not (self.is_clean or self.down):
            return "Ceph is still repairing a copy"
        return None


class StorageReport(_Record, frozen=True, kw_only=True):
    """Part of the report of a node on which storage is enabled."""

    is_running: bool = True  # manor-storage.service
    servers: list[str] = []  # the storage nodes; none for an external Ceph cluster
    reserved_memory: int = 0  # for Ceph's daemons on this node
    pool: PoolHealth | None = None  # three nodes observe it
    held: dict[str, HeldVolume] = {}  # by RBD image
    on_disk: list[str] = []  # replicated volumes of which the node's own disk has a copy too


def image_name(key: str, generation: int) -> str:
    """Return the name of a volume's RBD image.

    Every leader derives the same name, so one that has missed a conversion finds its result.
    """
    digest = hashlib.blake2b(f"{key} {generation}".encode(), digest_size=4).hexdigest()
    return f"{key.replace('/', '+')}+{digest}"


def volume_of(image: str) -> str | None:
    """Return an RBD image's volume as `SANDBOX/NAME`; None if it is not a volume's."""
    found = _IMAGE.fullmatch(image)
    return None if found is None else f"{found[1]}/{found[2]}"


def describe_earlier_image(image: str) -> str:
    remedy = f"copy its data out if you need it, and run `manor storage remove {image}`"
    return f"the pool has an earlier volume of this name; {remedy}"
