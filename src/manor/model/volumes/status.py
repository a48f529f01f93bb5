"""Whether a volume is live, lost or busy. The scheduler, the API and the commands all use these answers."""

from __future__ import annotations

from msgspec import Struct

from manor.model.volumes.pin import State, VolumePin


class Observation(Struct, frozen=True, kw_only=True):
    """What is known of a volume on the node that it is pinned to."""

    is_node_dead: bool = False
    has_copy: bool | None = None  # None: the node has not reported on it
    is_attached: bool = False  # of a replicated volume
    is_held: bool = False  # by a backup, an upload, a job or a one-off container


class VolumeStatus(Struct, frozen=True):
    """A volume is neither live nor lost while it is new, is being swapped or fails over, or its node has no report."""

    pin: VolumePin
    observed: Observation | None  # None: its node was forgotten

    @property
    def is_live(self) -> bool:
        """Return whether a running node is known to have its current content."""
        if self.observed is None or self.observed.is_node_dead:
            return False
        return bool(self.observed.has_copy) and not self.pin.swap

    @property
    def is_gone(self) -> bool:
        """Return whether its node was forgotten, or no longer has it, as after a reinstall."""
        return self.observed is None or (self.pin.state is State.PRESENT and self.observed.has_copy is False)

    @property
    def is_lost(self) -> bool:
        """Return whether it takes a restore, or the repair of its node, to use it again."""
        if self.pin.abandoned_swap:
            return True
        if self.observed is None or self.observed.is_node_dead:
            return not self.pin.is_movable  # a replicated volume outlives its node
        if self.pin.is_movable and not self.observed.is_attached:
            return False
        return self.is_gone

    @property
    def is_busy(self) -> bool:
        """Return whether something that the scheduler cannot stop is working on it."""
        return self.pin.lock is not None or (self.observed is not None and self.observed.is_held)
