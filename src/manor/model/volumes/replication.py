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

    # The volume's services still run on the node's own disk.
    COPYING_IN = 10
    # The services are stopped for the rest of the copy. A new volume starts at this stage.
    SWITCHING_IN = 20
    # The services start for the first time, and only what they flush is safe.
    INITIALIZING = 25
    LIVE = 30
    # The services are stopped, because Ceph does not resize an RBD image that is mapped exclusively.
    GROWING = 40
    # The services still run on the RBD image.
    COPYING_OUT = 50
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
    # The previous size is set while the volume grows.
    previous_size: int = 0
    # This says why the last stage was given up.
    error: str = ""
    # This says what keeps the leader from stopping the services for the next stage.
    waits_for: str = ""
    # This says why no other node could take over.
    obstacle: str = ""
    # The volume's node has failed to attach it since this time.
    failing_ts: int | None = None
    # This is the last node that began to switch the volume to its own disk. It may have retired the RBD image.
    copied_to: str = ""
    # This names that node once it is forgotten. The RBD image is then the newest copy after all.
    lost_on: str = ""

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
    # This identifies a committed restore or load that its worker has not finished.
    swap: str = ""


class HeldVolume(_Record, frozen=True, kw_only=True):
    """A node's report on an RBD image that it has, wants, or is releasing."""

    # `is_done` and `error` refer to the assignment of this generation.
    generation: int = 0
    is_done: bool = False
    error: str = ""
    # An image counts as mapped only if it responds, and as usable if containers may mount it.
    is_mapped: bool = False
    is_usable: bool = False
    # This is true if the RBD image has the volume's directory.
    exists: bool = False
    # The volume is busy during a backup or an upload.
    is_busy: bool = False
    size: int = 0
    # This is the share of space or inodes in use, rounded down to a multiple of 5.
    used_percent: int = 0
    # Once `Assignment.swap` is done, `swapped` repeats it, and `kept` is the directory with the previous content.
    swapped: str = ""
    kept: str = ""
    # This is a `Damage`, if damage is the cause of `error`.
    damage: int = 0


class PoolHealth(_Record, frozen=True, kw_only=True):
    """The pool as one node has observed it."""

    # This says why the pool cannot be written to or locked.
    error: str = ""
    # These storage nodes have a daemon that is down.
    down: list[str] = []
    # The pool is clean if everything has all its copies, and recovering if a running daemon lacks writes.
    is_clean: bool = False
    is_recovering: bool = False
    is_nearly_full: bool = False
    # The capacity limits the total size of the RBD images. `images` has the size of each, by name.
    capacity: int = 0
    images: dict[str, int] = {}
    # No responding client has these RBD images open.
    unmapped: list[str] = []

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

    # This is the state of manor-storage.service.
    is_running: bool = True
    # These are the storage nodes. An external Ceph cluster has none.
    servers: list[str] = []
    # This memory is reserved for Ceph's daemons on this node.
    reserved_memory: int = 0
    # Only three nodes observe the pool.
    pool: PoolHealth | None = None
    # The volumes are keyed by RBD image.
    held: dict[str, HeldVolume] = {}
    # The node's own disk also has a copy of these replicated volumes.
    on_disk: list[str] = []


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
