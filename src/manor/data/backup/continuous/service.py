"""The continuous backups of a node: one child of `manor-backup.service`, which runs while there is a window.

Its loop never waits for the repository. Each volume has a `Streamer`, which takes it over if PostgreSQL runs on it.
The others get increments, one volume at a time. An hourly job deletes what has expired.
"""

from __future__ import annotations

import contextlib
import time
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from msgspec.structs import replace

from manor.config.errors import ManorError
from manor.data.backup.continuous import increments, maintenance, second_copy
from manor.data.backup.continuous.increments import Increment
from manor.data.backup.continuous.jobs import Job, Outcome
from manor.data.backup.continuous.span_summary import Progress, SpanSummary
from manor.data.backup.continuous.streamer import SPOOLS, Streamer
from manor.data.backup.drill_lock import find_request
from manor.data.backup.model import Target, failure_of
from manor.data.backup.node import Node, now_ms
from manor.data.backup.pending_swap import is_being_replaced
from manor.host.journal import log, logging_errors
from manor.model.backup_status import BackupFailure, Continuity
from manor.model.views.protection import covered_volumes
from manor.model.volumes.pin import State, VolumePin

TICK_S: Final = 1.0
_HURRIED_TICK_S: Final = 0.2
_HURRIED_FOR_S: Final = 15.0
# The delay gives a new volume's database time to initialize.
FIRST_INCREMENT_AFTER_S: Final = 30.0
_REFRESH_EVERY_S: Final = 60.0
_PUBLISH_EVERY_S: Final = 30.0
_RETRY_AFTER_S: Final = 60.0
_BUSY_RETRY_AFTER_S: Final = 10.0
_MAINTAIN_EVERY_S: Final = 3600.0
# A process that keeps crashing does not get this old.
_STABLE_AFTER_S: Final = 120.0
_LOST: Final = BackupFailure(
    cause="other",
    text="the repository has lost a part of it, so it begins again; look for a rule that deletes files",
    is_loss=True,
)


@dataclass(slots=True)
class _Volume:
    streamer: Streamer
    # The pin is None once this node is not responsible for the volume's backups.
    pin: VolumePin | None = None
    target: Target | None = None
    job: Job[Increment] = field(default_factory=lambda: Job(Outcome[Increment]))
    # This is None until the volume has been checked.
    increment: Increment | None = None
    increment_failure: BackupFailure | None = None
    is_increment_lost: bool = False
    error: BackupFailure | None = None
    published: Continuity | None = None
    published_at: float = 0.0
    # This is the value that was last published.
    is_awaited: bool | None = None


class Service:
    def __init__(self, node: Node) -> None:
        self._node = node
        self._volumes: dict[str, _Volume] = {}
        self._read_stamps: tuple[int, ...] = ()
        self._refresh_at = 0.0
        self._copies = Job(Outcome[bool])
        self._maintenance = Job(Outcome[int])
        self._maintenance.wait_for(_MAINTAIN_EVERY_S / 4)
        self._maintained_at: int | None = None
        self._repository = node.config().repository_identity
        self._summary = SpanSummary(node)
        self._started_at = time.monotonic()
        self._hurried_until = 0.0

    @property
    def rest_s(self) -> float:
        """The time until the next tick. Around a move or restore, each one widens the gap between two streams."""
        is_locked = any(volume.pin is not None and volume.pin.lock for volume in self._volumes.values())
        return _HURRIED_TICK_S if is_locked or time.monotonic() < self._hurried_until else TICK_S

    def tick(self) -> bool:
        """Do what is due. Return False if the settings have changed so that it must start again, or not at all."""
        if not self._refresh():
            return False
        progress = {}
        for key, volume in list(self._volumes.items()):
            try:
                volume.streamer.tick(volume.target, volume.pin)
                volume.error = None
            except (ManorError, OSError) as error:
                if volume.error != failure_of(error):
                    log.error("%s: %s", key, error)
                volume.error = failure_of(error)
            with logging_errors(key):
                self._follow_files(key, volume)
                if volume.pin is not None:
                    progress[key] = self._check_progress(key, volume, volume.pin)
                self._publish(key, volume, progress.get(key))
                self._publish_wait(key, volume)
            if volume.pin is None and volume.streamer.is_idle:
                volume.job.cancel()
                del self._volumes[key]
        with logging_errors("continuous backups"):
            self._upload_silent_copies()
            self._maintain()
            self._summary.tick(progress)
        return True

    def close(self) -> None:
        for volume in self._volumes.values():
            volume.streamer.close()

    def _refresh(self) -> bool:
        """Read the settings and the schedule again if they have changed."""
        files = (self._node.config_file, self._node.schedule_file)
        stamps = tuple(file.stat().st_mtime_ns if file.exists() else 0 for file in files)
        if stamps == self._read_stamps and time.monotonic() < self._refresh_at:
            return True
        if not stamps[0] or not self._node.config().window_s:
            return False
        if self._node.config().repository_identity != self._repository:
            return False
        self._read_stamps = stamps
        self._refresh_at = time.monotonic() + _REFRESH_EVERY_S
        covered = covered_volumes(self._node.schedule())
        pins = {key: pin for key, pin in covered.items() if pin.host == self._node.name and pin.state is State.PRESENT}
        spooled = ["/".join(spool.parts[-4:-2]) for spool in self._node.directory.glob(f"volumes/*/*/{SPOOLS}/*")]
        for key in {*pins, *spooled, *self._volumes}:
            with logging_errors(key):
                self._follow_pin(key, pins.get(key))
        return True

    def _follow_pin(self, key: str, pin: VolumePin | None) -> None:
        volume = self._volumes.get(key)
        if volume is None:
            volume = self._volumes[key] = _Volume(Streamer(self._node, key))
        is_new = pin is not None and (volume.pin is None or pin.generation != volume.pin.generation)
        is_released = pin is not None and volume.pin is not None and bool(volume.pin.lock) and not pin.lock
        if pin is not None and is_new:
            volume.job.wait_for(0 if pin.fill or pin.arrivals else FIRST_INCREMENT_AFTER_S)
        if is_new or is_released:
            self._hurried_until = time.monotonic() + _HURRIED_FOR_S
        previous = volume.target
        volume.pin = pin
        volume.target = None
        # The status must be published again, because the daemon also writes it.
        volume.is_awaited = None
        if pin is not None:
            self._node.follow_pin(key, pin)
            volume.target = self._node.target(key)
        if previous is None or volume.target is None or is_released or previous.daemons() != volume.target.daemons():
            volume.streamer.look_again()

    def _check_progress(self, key: str, volume: _Volume, pin: VolumePin) -> Progress:
        """Return how far a volume is, after replacing what the repository has turned out to lack."""
        progress = _progress(volume, pin)
        if not self._summary.take_loss(key, progress):
            return progress
        if progress.continuity.is_wal:
            volume.streamer.start_over(_LOST)
        else:
            volume.increment = None
            volume.increment_failure = _LOST
            volume.is_increment_lost = True
            volume.job.wait_for(0)
        return _progress(volume, pin)

    def _follow_files(self, key: str, volume: _Volume) -> None:
        if (outcome := volume.job.collect()) is not None:
            if outcome.result is not None:
                volume.increment = outcome.result
                volume.increment_failure = _failure_of_obstacle(outcome.result, volume.target)
                volume.is_increment_lost &= outcome.result.protected_until is None
                volume.job.wait_for(outcome.result.rest_s)
            elif outcome.failure is not None:
                volume.increment_failure = outcome.failure
                volume.job.wait_for(_RETRY_AFTER_S)
        # A restore is waiting for the volume.
        if volume.job.is_running and find_request(self._node, key) is not None:
            volume.job.cancel()
        is_wanted = volume.pin is not None and volume.pin.lock is None and not volume.streamer.is_streaming
        is_next = volume.job.is_due and not any(other.job.is_running for other in self._volumes.values())
        if is_wanted and is_next and not is_being_replaced(self._node, key):
            volume.job.wait_for(_BUSY_RETRY_AFTER_S)
            back_up = partial(increments.back_up_changes, self._node, key, is_lost=volume.is_increment_lost)
            volume.job.start(partial(back_up, is_streamable=not volume.streamer.obstacle))

    def _publish(self, key: str, volume: _Volume, progress: Progress | None) -> None:
        continuity = None
        if progress is not None:
            failure = progress.continuity.failure or self._summary.failure
            continuity = replace(progress.continuity, spans=self._summary.spans_of(key, progress), failure=failure)
        timeless = [
            one and replace(one, protected_until=one.protected_until and 1) for one in (continuity, volume.published)
        ]
        has_changed = timeless[0] != timeless[1]
        is_due = continuity != volume.published and time.monotonic() - volume.published_at > _PUBLISH_EVERY_S
        if not (has_changed or is_due):
            return
        if continuity is not None:
            _log_changes(key, volume.published, continuity)
        self._node.update_status(key, continuity=continuity)
        volume.published = continuity
        volume.published_at = time.monotonic()

    def _publish_wait(self, key: str, volume: _Volume) -> None:
        """Keep the time since which a first upload is awaited. It outlasts this process, so crashes do not reset it."""
        is_working = volume.streamer.is_taking_base or any(other.job.is_running for other in self._volumes.values())
        is_slow = is_working and time.monotonic() - self._started_at > _STABLE_AFTER_S
        is_awaited = _lacks_upload(volume) and not is_slow
        if is_awaited != volume.is_awaited:
            if is_awaited != (self._node.status(key).awaited_since is not None):
                self._node.update_status(key, awaited_since=now_ms() if is_awaited else None)
            volume.is_awaited = is_awaited

    def _upload_silent_copies(self) -> None:
        self._copies.reap("another node's WAL")
        if self._copies.is_due:
            self._copies.wait_for(_RETRY_AFTER_S)
            if any(map(second_copy.is_silent, second_copy.find_copies(self._node))):
                self._copies.start(partial(maintenance.upload_silent_copies, self._node))

    def _maintain(self) -> None:
        if self._maintenance.reap("expired continuous backups stay"):
            self._summary.expire()
        if self._maintenance.is_due:
            self._maintenance.wait_for(_MAINTAIN_EVERY_S)
            # Two readings of the clock must agree that something is old.
            now = now_ms()
            if self._maintained_at is not None:
                agreed = min(now, self._maintained_at + int(1000 * _MAINTAIN_EVERY_S))
                self._maintenance.start(partial(maintenance.forget_expired, self._node, agreed))
            else:
                self._maintenance.wait_for(_MAINTAIN_EVERY_S / 4)
            self._maintained_at = now


def _failure_of_obstacle(increment: Increment, target: Target | None) -> BackupFailure | None:
    """Return why a volume has got no increment, unless its dump command says that scheduled backups suffice."""
    if not increment.obstacle or (target is not None and target.backup_command is not None):
        return None
    remedy = "it is tried again; if scheduled backups suffice, give the volume a dump `command` in `x-manor.backup`"
    return BackupFailure(cause="method", text=f"{increment.obstacle}; {remedy}")


def _lacks_upload(volume: _Volume) -> bool:
    """Return whether a volume has something to store, and this process has stored nothing of it."""
    if volume.pin is None or _describe(volume).protected_until is not None:
        return False
    if volume.increment is not None and volume.increment.obstacle:
        return False
    is_postgres = volume.streamer.is_streaming or volume.increment is not None
    return not (is_postgres and volume.streamer.is_server_absent)


def _progress(volume: _Volume, pin: VolumePin) -> Progress:
    continuity = _describe(volume)
    if continuity.is_wal:
        return Progress(volume.streamer.stream_id, continuity, volume.streamer.stored)
    return Progress(pin.id, continuity, (volume.increment or Increment()).sequence or None)


def _describe(volume: _Volume) -> Continuity:
    streamer = volume.streamer
    if not streamer.obstacle and (streamer.is_streaming or streamer.failure or streamer.protected_until):
        return Continuity(
            is_wal=True,
            protected_until=streamer.protected_until,
            second_node=streamer.second_node,
            failure=volume.error or streamer.failure,
        )
    increment = volume.increment or Increment()
    return Continuity(
        protected_until=increment.protected_until,
        every_s=60 * round(increment.rest_s / 60 + 1),
        failure=volume.increment_failure,
        obstacle="; ".join(filter(None, (streamer.obstacle, increment.obstacle))),
    )


def _log_changes(key: str, before: Continuity | None, after: Continuity) -> None:
    if after.obstacle and (before is None or before.obstacle != after.obstacle):
        log.warning("%s is not backed up with each write: %s", key, after.obstacle)
    if after.failure is not None and (before is None or before.failure != after.failure):
        log.error("%s: the continuous backup is interrupted: %s", key, after.failure.text)


def run(node: Node) -> None:
    with contextlib.closing(Service(node)) as service:
        while service.tick():
            time.sleep(service.rest_s)
