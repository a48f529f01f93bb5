"""Bring each volume to the replication and the size that its role declares, a stage at a time.

- A volume that no role mentions stays as it is, so a rollback never takes the replication away.
- The users stop only once the node has copied the data, and has no backup or job on it.
- A stage that fails while they are stopped is given up, and tried again later.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from manor.verwalter.scheduler.roles.declaration import VolumeOptions
from manor.verwalter.scheduler.roles.replication_round import ReplicationRound
from manor.verwalter.scheduler.roles.role import RoleRound
from manor.verwalter.scheduler.roles.volume_copies import has_copy, held_by
from manor.volumes.pin import State, VolumePin
from manor.volumes.replication import SIZE_DEFAULT, HeldVolume, Replication, Stage, image_name, volume_of
from manor.volumes.transitions import with_replication

RETRY_AFTER_MS: Final = 300_000
INITIALIZING_MAX_MS: Final = 900_000


class ReplicationStages(ReplicationRound):
    def advance(self) -> None:
        declared = {
            f"{one.sandbox}/{name}": options for one in self.rounds for name, options in one.role.volumes.items()
        }
        for key, pin in self.pins.items():
            following = self._following(key, pin, declared.get(key))
            if following == pin.replication:
                continue
            if _without_note(following) == _without_note(pin.replication):  # a new generation would repeat the copy
                self.pins[key] = replace(pin, replication=following)
            else:
                self.pins[key] = with_replication(pin, following, self.now)
                self.say(f"volume {key} is {_describe(following)}")

    def _following(self, key: str, pin: VolumePin, wanted: VolumeOptions | None) -> Replication | None:
        current = pin.replication
        node = self.nodes.get(pin.host)
        is_unsettled = pin.state in (State.CHOSEN, State.SWAPPING, State.AWAITING_DUMP)
        if is_unsettled or pin.lock is not None or key in self.in_operation:
            return current
        if current is not None and current.stage == Stage.SWITCHING_OUT and (node is None or node.state == "dead"):
            return _enter(current, Stage.COPYING_OUT)  # it fails over, unless the image says that it is too late
        if node is None or node.state != "alive" or not node.reported:
            return current
        return self._begin(key, pin, wanted) if current is None else self._continue(key, pin, current, wanted)

    def _begin(self, key: str, pin: VolumePin, wanted: VolumeOptions | None) -> Replication | None:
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
        """A leader may have missed a conversion, and an older one drops its record. The node checks the image."""
        images = {image for pool in self.working_pools.values() for image in pool.images if volume_of(image) == key}
        if (missed := image_name(key, pin.generation)) in images:
            return missed
        is_never_replaced = pin.state is State.PRESENT and not pin.restored and pin.oldest_copy < pin.generation
        return images.pop() if is_never_replaced and len(images) == 1 else None

    def _continue(
        self, key: str, pin: VolumePin, current: Replication, wanted: VolumeOptions | None
    ) -> Replication | None:
        current = replace(current, waits_for="")
        node = self.nodes[pin.host]
        held = held_by(node, pin)
        if held.generation != pin.generation:
            held = HeldVolume()
        wants_out = wanted is not None and not wanted.replicated
        wants_in = wanted is not None and wanted.replicated
        size = (wanted and wanted.size) or current.size
        match current.stage:
            case Stage.COPYING_IN if not wants_in and has_copy(node, key):
                return None
            case Stage.SWITCHING_IN if wants_out and not pin.has_existed and (held.error or node.storage is None):
                return None
            case Stage.COPYING_IN | Stage.SWITCHING_IN if size != current.size:
                return replace(current, size=size, error="")
            case Stage.COPYING_IN if held.is_done:
                return _unless(self._switch_waits_for(key, pin, held), current, _enter(current, Stage.SWITCHING_IN))
            case Stage.SWITCHING_IN if held.error and pin.has_existed:
                return _enter(current, Stage.COPYING_IN, held.error)
            case Stage.SWITCHING_IN if held.is_done and not pin.has_existed:
                return replace(_enter(current, Stage.INITIALIZING), size=held.size)
            case Stage.INITIALIZING if wants_out or size > current.size or not self._is_initializing(key, pin):
                return _enter(current, Stage.LIVE)
            case Stage.SWITCHING_IN | Stage.GROWING if held.is_done:
                return replace(_enter(current, Stage.LIVE), size=held.size, previous_size=0)
            case Stage.GROWING if held.error:
                return replace(_enter(current, Stage.LIVE, held.error), size=current.previous_size, previous_size=0)
            case Stage.LIVE if wants_out:
                return _enter(current, Stage.COPYING_OUT)
            case Stage.LIVE if held.is_usable and self._can_grow(current, size):
                growing = replace(_enter(current, Stage.GROWING), size=size, previous_size=current.size)
                return _unless(self._stop_waits_for(key, pin, held), current, growing)
            case Stage.COPYING_OUT if current.copied_to not in self.nodes and current.copied_to != current.lost_on:
                return replace(current, lost_on=current.copied_to)
            case Stage.COPYING_OUT if not wants_out and held.is_usable:
                return _enter(current, Stage.LIVE)
            case Stage.COPYING_OUT if held.is_done:
                switching = replace(_enter(current, Stage.SWITCHING_OUT), copied_to=pin.host, lost_on="")
                return _unless(self._switch_waits_for(key, pin, held), current, switching)
            case Stage.SWITCHING_OUT if held.error:
                return _enter(current, Stage.COPYING_OUT, held.error)
            case Stage.SWITCHING_OUT if held.is_done:
                return None
        return current

    def _is_initializing(self, key: str, pin: VolumePin) -> bool:
        """A first start writes thousands of files, and would miss its deadlines if each write were flushed."""
        ends_at = pin.created_ts + INITIALIZING_MAX_MS
        self.wake(ends_at)
        sandbox, _, name = key.partition("/")
        return self.now < ends_at and any(
            _is_starting_on(this, name) for this in self.rounds if this.sandbox == sandbox
        )

    def _can_grow(self, current: Replication, size: int) -> bool:
        """The node checks this again. Here it only spares the users a stop in vain."""
        fits = (size - pool.images.get(current.image, 0) <= pool.unallocated for pool in self.working_pools.values())
        return size > current.size and any(fits)

    def _switch_waits_for(self, key: str, pin: VolumePin, held: HeldVolume) -> str:
        """An update would take the pause for a fault of its release."""
        if not has_copy(self.nodes[pin.host], key):  # nothing can run on it anyway
            return ""
        if any(one.state.update and key.startswith(f"{one.sandbox}/") for one in self.rounds):
            return "the end of the update"
        return self._stop_waits_for(key, pin, held)

    def _stop_waits_for(self, key: str, pin: VolumePin, held: HeldVolume) -> str:
        """Empty if the volume's users may be stopped now."""
        if pin.replication is not None and pin.replication.error and self.now < pin.ts + RETRY_AFTER_MS:
            self.wake(pin.ts + RETRY_AFTER_MS)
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


def _unless(awaited: str, current: Replication, following: Replication) -> Replication:
    return replace(current, waits_for=awaited) if awaited else following


def _is_starting_on(this: RoleRound, volume: str) -> bool:
    """Whether a deployment waits for a daemon that mounts the volume."""
    state = this.state
    if state.update is None and (not state.unproven or this.is_setup_release(state.version)):
        return False
    return any(
        volume in setup.volumes and not this.ready(daemon, slot, this.placed(daemon, slot), any_age=True)
        for slot, content in state.slots.items()
        for daemon, setup in content.daemons.items()
    )


def _enter(current: Replication, stage: Stage, error: str = "") -> Replication:
    return replace(current, stage=stage.value, error=error, waits_for="")


def _describe(replication: Replication | None) -> str:
    if replication is None:
        return "not replicated"
    if replication.error:
        return f"left as it was: {replication.error}"
    return "replicated" if replication.stage == Stage.LIVE else replication.activity
