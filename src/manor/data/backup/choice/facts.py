"""What the plan of a restore is made from, and what it consists of. No I/O."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Literal

import msgspec

from manor.data.backup.choice.candidates import VolumeBackups
from manor.data.backup.choice.chooser import point_in_force
from manor.data.backup.continuous.model import Listing
from manor.data.backup.model import OFF_SITE, PublishedPoint
from manor.data.backup.snapshots import AnyKind, BackupSnapshot
from manor.model.project_section import MountRecord
from manor.model.views.events import Period
from manor.model.views.volumes import Inventory
from manor.model.volumes.node_copies import copy_on, node_of_copy, shared_name
from manor.model.volumes.pin import RestorePoint, State, VolumePin

_Condition = Literal["live", "lost", "new"]


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoreRequest:
    # The name is PROJECT or PROJECT/VOLUME, as it was when the backup was taken.
    name: str
    # This names the project to restore into, if that is a different one.
    into: str | None = None
    at: int | None = None
    snapshot: str | None = None
    from_cluster: str | None = None
    node: str | None = None
    scope: Literal["lost", "all"] | None = None
    allow_empty: bool = False
    # A backup that ends before `at` is no hazard, because the caller names those writes itself.
    allow_earlier: bool = False
    # This limits a project to the volumes of these names, which are those of the release that will run on them.
    volumes: tuple[str, ...] | None = None

    def covers(self, key: str) -> bool:
        return self.volumes is None or shared_name(key).partition("/")[2] in self.volumes

    def target_of(self, key: str) -> str:
        if self.node is not None and key == self.name and node_of_copy(key):
            key = copy_on(key, self.node)
        project, slash, volume = key.partition("/")
        return f"{self.into or project}{slash}{volume}"


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterFacts:
    id: str
    now: int
    # The nodes were told to upload their latest writes at this time, if that was before `now`.
    asked_at: int | None = None
    # These include both off-site and stored backups.
    snapshots: Sequence[BackupSnapshot]
    pins: Mapping[str, VolumePin]
    inventory: Inventory
    excluded: Collection[str] = ()
    # These nodes are draining or in maintenance.
    draining: Collection[str] = ()
    # This maps each volume with an unfinished move to the node that it is leaving.
    move_sources: Mapping[str, str] = field(default_factory=dict)
    # These are the mounts of the target project's running release.
    mounts: Sequence[MountRecord] = ()
    restore_points: Sequence[PublishedPoint] = ()
    continuous: Listing = field(default_factory=Listing)
    # This says where the repository is.
    place: str = OFF_SITE
    # This cluster's backups were last configured at this time. It is 0 if that is unknown.
    enabled_at: int = 0
    # These volumes have not changed since their last increment.
    current: Collection[str] = ()
    # These are the periods in which the releases of the backed-up project ran.
    periods: Mapping[str, Sequence[Period]] = field(default_factory=dict)
    # This maps each lost volume to the nodes on which its services cannot run.
    unsuitable: Mapping[str, Collection[str]] = field(default_factory=dict)

    def restore_point(self, key: str, snapshot: BackupSnapshot) -> RestorePoint | None:
        """Return the latest restore point of a volume, in this cluster or the one that took `snapshot`."""
        published = self.published_point(key, snapshot)
        return None if published is None else published.point

    def published_point(self, key: str, snapshot: BackupSnapshot) -> PublishedPoint | None:
        """Return that restore point with its cluster."""
        return point_in_force(self._points_of(key, snapshot.volume), self.id, snapshot)

    def _points_of(self, *keys: str) -> list[PublishedPoint]:
        """Return the published restore points of these volumes, and the one in the first volume's pin."""
        points = [published for published in self.restore_points if published.volume in keys]
        pin = self.pins.get(keys[0])
        if pin is not None and pin.restore_point is not None:
            points.append(PublishedPoint(volume=keys[0], cluster=self.id, point=pin.restore_point))
        return points

    def backups_of(self, key: str, snapshots: Sequence[BackupSnapshot]) -> VolumeBackups:
        """Return what the choice among these backups needs to know of one volume."""
        volume = self.inventory.volumes.get(key)
        return VolumeBackups(
            snapshots=[snapshot for snapshot in snapshots if snapshot.volume == key],
            continuous=self.continuous.of_volume(key),
            points=self._points_of(key),
            cluster=self.id,
            pin=self.pins.get(key),
            is_live=volume is not None and not volume.lost,
            is_current=key in self.current,
            now=self.now,
            asked_at=self.asked_at or self.now,
        )

    def with_times(self, times: Mapping[str, int]) -> ClusterFacts:
        """Return the facts with other times for the backups that have these ids."""

        def dated(snapshots: Sequence[AnyKind]) -> list[AnyKind]:
            return [msgspec.structs.replace(one, time=times.get(one.id, one.time)) for one in snapshots]

        continuous = msgspec.structs.replace(self.continuous, increments=dated(self.continuous.increments))
        return replace(self, snapshots=dated(self.snapshots), continuous=continuous)

    def is_unchanged_since(self, snapshot: BackupSnapshot) -> bool:
        """Return whether a volume's node has just found it as in this backup."""
        if snapshot.volume not in self.current or snapshot.generation != self.pins[snapshot.volume].generation:
            return False
        increments = self.continuous.of_volume(snapshot.volume).increments
        return all(increment.time <= snapshot.time for increment in increments if increment.cluster == self.id)

    def hosts_of(self, project: str) -> list[str]:
        """Return the node of each local volume of a project that is not lost."""
        pins = {key: pin for key, pin in self.pins.items() if is_selected(key, project) and not node_of_copy(key)}
        return [pin.host for key, pin in sorted(pins.items()) if self.condition(key) != "lost" and not pin.is_movable]

    def condition(self, key: str) -> _Condition:
        if key not in self.pins:
            return "new"
        if self.inventory.volumes[key].lost:
            return "lost"
        return "new" if self.pins[key].state is State.AWAITING_DUMP else "live"


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoreStep:
    volume: str
    node: str
    # Without a snapshot, the volume starts empty.
    snapshot: BackupSnapshot | None
    replaces: _Condition


@dataclass(slots=True)
class RestorePlan:
    steps: list[RestoreStep] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    # The result may not be the data that the user has asked for, so the restore needs their consent.
    hazards: list[str] = field(default_factory=list)
    # The restore makes its project a quiet copy of this one.
    copy_of: str = ""


def is_selected(key: str, name: str | None) -> bool:
    """Return whether a volume is the one named or a node's copy of it, or belongs to the project named."""
    return name in (None, key, shared_name(key), key.partition("/")[0])
