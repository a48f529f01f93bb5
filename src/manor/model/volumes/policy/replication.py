"""Bring each volume to the replication and the size that its role declares, a stage at a time.

- A volume that no role mentions stays as it is, so a rollback never takes the replication away.
- The services stop only once the node has copied the data, and has no backup or job on it.
- A stage that fails while they are stopped is given up, and tried again later.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from msgspec.structs import replace

from manor.model.volumes.pin import State, VolumePin
from manor.model.volumes.policy.copies import has_copy, held_by
from manor.model.volumes.policy.facts import ReplicationFacts, WantedReplication
from manor.model.volumes.policy.unsaved import must_save, why_unsaved
from manor.model.volumes.replication import SIZE_DEFAULT, HeldVolume, Replication, Stage, image_name, volume_of
from manor.model.volumes.transitions import with_replication

RETRY_AFTER_MS: Final = 300_000
INITIALIZING_MAX_MS: Final = 900_000


@dataclass(frozen=True, slots=True, kw_only=True)
class _Volume:
    """A volume, its node's report on the present stage, and what its role declares."""

    key: str
    pin: VolumePin
    held: HeldVolume
    wants_in: bool
    wants_out: bool
    size: int


class ReplicationPolicy(ReplicationFacts):
    def advance(self) -> None:
        declared = {key: wanted for role in self.roles for key, wanted in role.declared.items()}
        for key, pin in self.pins.items():
            following = self._following(key, pin, declared.get(key))
            if following == pin.replication:
                continue
            if _without_note(following) == _without_note(pin.replication):  # a new generation would repeat the copy
                self.pins[key] = replace(pin, replication=following)
            else:
                self.pins[key] = with_replication(pin, following, self.now)
                self.say(f"volume {key} is {_describe(following)}")

    def _following(self, key: str, pin: VolumePin, wanted: WantedReplication | None) -> Replication | None:
        current = pin.replication
        node = self.nodes.get(pin.host)
        is_unsettled = pin.state in (State.CHOSEN, State.SWAPPING, State.AWAITING_DUMP)
        if is_unsettled or pin.lock is not None or key in self.in_operation:
            return current
        if current is not None and current.stage == Stage.SWITCHING_OUT and (node is None or node.state == "dead"):
            return _enter(current, Stage.COPYING_OUT)  # it fails over, unless the RBD image says that it is too late
        if node is None or node.state != "alive" or not node.reported:
            return current
        return self._begin(key, pin, wanted) if current is None else self._continue(key, pin, current, wanted)

    def _begin(self, key: str, pin: VolumePin, wanted: WantedReplication | None) -> Replication | None:
        if wanted is None or not wanted.replicated:
            return None
        node = self.nodes[pin.host]
        is_missing = pin.has_existed and has_copy(node, key) is False
        image = self._earlier_image(key, pin) if is_missing else image_name(key, pin.generation)
        if image is None or (pin.has_existed and not node.can_attach):
            return None
        stage = Stage.COPYING_IN if pin.has_existed else Stage.SWITCHING_IN
        return Replication(image=image, size=wanted.size or SIZE_DEFAULT, stage=stage.value)

    def _earlier_image(self, key: str, pin: VolumePin) -> str | None:
        """Return the RBD image that a missing volume may have been converted to.

        A leader may have missed a conversion. The node checks the image.
        """
        images = {image for pool in self.working_pools.values() for image in pool.images if volume_of(image) == key}
        if (missed := image_name(key, pin.generation)) in images:
            return missed
        is_never_replaced = pin.state is State.PRESENT and not pin.restored and pin.oldest_copy < pin.generation
        return images.pop() if is_never_replaced and len(images) == 1 else None

    def _continue(
        self, key: str, pin: VolumePin, current: Replication, wanted: WantedReplication | None
    ) -> Replication | None:
        held = held_by(self.nodes[pin.host], pin)
        held = held if held.generation == pin.generation else HeldVolume()
        if must_save(pin, pin.host) and not held.is_done:
            held = replace(held, error=why_unsaved(key, self.nodes[pin.host]) or held.error)
        volume = _Volume(
            key=key,
            pin=pin,
            held=held,
            wants_in=wanted is not None and wanted.replicated,
            wants_out=wanted is not None and not wanted.replicated,
            size=(wanted and wanted.size) or current.size,
        )
        current = replace(current, waits_for="")
        match current.stage:
            case Stage.COPYING_IN:
                return self._while_copying_in(volume, current)
            case Stage.SWITCHING_IN:
                return self._while_switching_in(volume, current)
            case Stage.INITIALIZING:
                return self._while_initializing(volume, current)
            case Stage.LIVE:
                return self._while_live(volume, current)
            case Stage.GROWING:
                return self._while_growing(volume, current)
            case Stage.COPYING_OUT:
                return self._while_copying_out(volume, current)
            case Stage.SWITCHING_OUT:
                return self._while_switching_out(volume, current)
        return current

    # One method for each stage. It returns the next record, or None once the volume is an ordinary one.

    def _while_copying_in(self, volume: _Volume, current: Replication) -> Replication | None:
        if not volume.wants_in and has_copy(self.nodes[volume.pin.host], volume.key):
            return None
        if volume.size != current.size:
            return replace(current, size=volume.size, error="")
        if not volume.held.is_done:
            return current
        awaited = self._switch_waits_for(volume.key, volume.pin, volume.held)
        if awaited:
            return replace(current, waits_for=awaited)
        return _enter(current, Stage.SWITCHING_IN)

    def _while_switching_in(self, volume: _Volume, current: Replication) -> Replication | None:
        held = volume.held
        is_new = not volume.pin.has_existed
        if volume.wants_out and is_new and (held.error or self.nodes[volume.pin.host].storage is None):
            return None
        if volume.size != current.size:
            return replace(current, size=volume.size, error="")
        if held.error and not is_new:
            return _enter(current, Stage.COPYING_IN, held.error)
        if not held.is_done:
            return current
        return replace(_enter(current, Stage.INITIALIZING if is_new else Stage.LIVE), size=held.size, previous_size=0)

    def _while_initializing(self, volume: _Volume, current: Replication) -> Replication | None:
        if volume.wants_out or volume.size > current.size or not self._is_initializing(volume.key, volume.pin):
            return _enter(current, Stage.LIVE)
        return current

    def _while_live(self, volume: _Volume, current: Replication) -> Replication | None:
        if volume.wants_out:
            return _enter(current, Stage.COPYING_OUT)
        if not volume.held.is_usable or not self._can_grow(current, volume.size):
            return current
        awaited = self._stop_waits_for(volume.key, volume.pin, volume.held)
        if awaited:
            return replace(current, waits_for=awaited)
        return replace(_enter(current, Stage.GROWING), size=volume.size, previous_size=current.size)

    def _while_growing(self, volume: _Volume, current: Replication) -> Replication | None:
        if volume.held.is_done:
            return replace(_enter(current, Stage.LIVE), size=volume.held.size, previous_size=0)
        if volume.held.error:
            return replace(_enter(current, Stage.LIVE, volume.held.error), size=current.previous_size, previous_size=0)
        return current

    def _while_copying_out(self, volume: _Volume, current: Replication) -> Replication | None:
        if current.copied_to not in self.nodes and current.copied_to != current.lost_on:
            return replace(current, lost_on=current.copied_to)
        if not volume.wants_out and volume.held.is_usable:
            return _enter(current, Stage.LIVE)
        if not volume.held.is_done:
            return current
        awaited = self._switch_waits_for(volume.key, volume.pin, volume.held)
        if awaited:
            return replace(current, waits_for=awaited)
        return replace(_enter(current, Stage.SWITCHING_OUT), copied_to=volume.pin.host, lost_on="")

    def _while_switching_out(self, volume: _Volume, current: Replication) -> Replication | None:
        if volume.held.error:
            return _enter(current, Stage.COPYING_OUT, volume.held.error)
        return None if volume.held.is_done else current

    def _is_initializing(self, key: str, pin: VolumePin) -> bool:
        """Return whether a service is starting on the new volume.

        A first start writes thousands of files, and would miss its deadlines if each write were flushed.
        """
        ends_at = min(pin.created_ts, pin.began_at) + INITIALIZING_MAX_MS
        self.wake(ends_at)
        return self.now < ends_at and any(key in role.starting for role in self.roles)

    def _can_grow(self, current: Replication, size: int) -> bool:
        """Return whether the pool has space for a larger size.

        The node checks this again. Here it only spares the services a stop in vain.
        """
        fits = (size - pool.images.get(current.image, 0) <= pool.unallocated for pool in self.working_pools.values())
        return size > current.size and any(fits)

    def _switch_waits_for(self, key: str, pin: VolumePin, held: HeldVolume) -> str:
        """Return what the switch waits for, if anything. An update would take the pause for a fault of its release."""
        if not has_copy(self.nodes[pin.host], key):  # nothing can run on it anyway
            return ""
        if any(role.is_updating and key.startswith(f"{role.sandbox}/") for role in self.roles):
            return "the end of the update"
        return self._stop_waits_for(key, pin, held)

    def _stop_waits_for(self, key: str, pin: VolumePin, held: HeldVolume) -> str:
        """Return what to wait for before the volume's services stop; empty if they may stop now."""
        if pin.replication is not None and pin.replication.error and self.now < pin.began_at + RETRY_AFTER_MS:
            self.wake(pin.began_at + RETRY_AFTER_MS)
            return "the next attempt"
        if held.is_busy:
            return "the end of a backup or a load"
        if key in self.in_use:
            return "the end of a job or a one-off container, which `manor ps` lists"
        if self.nodes[pin.host].mode == "maintenance":
            return f"`manor node activate {pin.host}`"
        return ""


def _without_note(replication: Replication | None) -> Replication | None:
    return None if replication is None else replace(replication, waits_for="")


def _enter(current: Replication, stage: Stage, error: str = "") -> Replication:
    return replace(current, stage=stage.value, error=error, waits_for="")


def _describe(replication: Replication | None) -> str:
    if replication is None:
        return "not replicated"
    if replication.error:
        return f"left as it was: {replication.error}"
    return "replicated" if replication.stage == Stage.LIVE else replication.activity
