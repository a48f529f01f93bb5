"""Find what a change of release would do to a project's data. No I/O.

The rule: a service keeps finding the data that it has, at the same path. A change that breaks it is a hazard, whether
it is a deployment or a rollback, and whether a command, the web UI or the scheduler starts it. A volume that does not
exist has no data; a shipped directory exists only after its first write. A node's directory counts as existing.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from enum import StrEnum
from pathlib import PurePosixPath

import msgspec
from msgspec.structs import replace

from manor.model.volumes.mounts import HOST, NETWORK_ANCHOR_SUFFIX, ServiceMounts, name_volumes
from manor.model.volumes.stores import Store


class HazardKind(StrEnum):
    UNMOUNTED = "unmounted"  # the service, or the whole project, stops mounting the data
    EMPTY = "empty"  # a volume that does not exist yet takes its place
    DIFFERENT = "different"  # another existing volume, or another directory of this one, takes its place
    MOVED = "moved"  # the data is mounted at another path
    DELETED = "deleted"  # a rollback needs a volume that no longer exists


class VolumeHazard(msgspec.Struct, frozen=True, kw_only=True):
    kind: HazardKind
    service: str  # as the running release names it; for DELETED and an added service, as the wanted one does
    volume: str  # that has the data, or had it
    consequence: str
    remedy: str
    successor: str = ""  # the service in the wanted release, if it has one
    opened: tuple[str, ...] = ()  # if the hazard is that its servers would load other files: those

    def is_mistaken(self, without_data: Collection[str], stores: Mapping[str, Collection[Store]] | None = None) -> bool:
        """Return whether it takes the present settings of a service for those of its data, which they are not.

        Args:
            without_data: the services whose present settings make them start empty.
            stores: what each service's servers were seen to use.
        """
        if self.kind is HazardKind.DIFFERENT and self.service in without_data:
            return True
        used = (stores or {}).get(self.service, ())
        return bool(used) and all(str(store.source) in self.opened for store in used)

    def is_waived_by(self, may_start_empty: Collection[str]) -> bool:
        """Return whether it only predicts what the user has asked for."""
        return (self.successor or self.service) in may_start_empty

    @property
    def message(self) -> str:
        return f"{self.consequence}; {self.remedy}"


def find_hazards(
    project: str,
    current: Mapping[str, ServiceMounts],
    wanted: Mapping[str, ServiceMounts],
    existing: Collection[str],
    *,
    is_rollback: bool = False,
    orphans: Collection[str] = (),
) -> list[VolumeHazard]:
    """Return the hazards of replacing one release with another, at most one for each service and volume.

    Args:
        project: the sandbox that holds the volumes.
        current: the mounts of the running release; of the last one if the project is down.
        wanted: the mounts of the next release.
        existing: the names of the project's volumes that exist, without the project's name.
        is_rollback: `wanted` has run before, so it cannot be edited, and its volumes should exist.
        orphans: services that `wanted` keeps although the Compose file no longer has them.
    """
    with_host = frozenset({*existing, HOST})
    change = _Change(project, current, wanted, with_host, is_rollback, orphans)
    hazards: dict[tuple[str, str], VolumeHazard] = {}
    for hazard in change.hazards():
        hazards.setdefault((hazard.service, hazard.volume), hazard)
    return list(hazards.values())


def find_idle_volume_hazards(
    current: Mapping[str, ServiceMounts], wanted: Mapping[str, ServiceMounts], existing: Collection[str]
) -> Iterator[VolumeHazard]:
    """Yield a hazard for each added service that starts empty beside data that an earlier release has left behind."""
    mounted = {volume for mounts in (*current.values(), *wanted.values()) for volume in mounts.volumes}
    idle = [volume for volume in existing if volume not in mounted and not volume.endswith(NETWORK_ANCHOR_SUFFIX)]
    if not idle:
        return
    for service, mounts in sorted(wanted.items()):
        created = mounts.volumes.difference(mounts.shipped, existing)
        if created and service not in current:
            start = f"`{service}` would start on the empty volume `{min(created)}`"
            yield VolumeHazard(
                kind=HazardKind.EMPTY,
                service=service,
                volume=min(idle),
                consequence=f"{start}, while nothing mounts {name_volumes(idle)}",
                remedy="if its data is there, mount that by name; otherwise see `manor volumes remove`",
            )


class _Change(msgspec.Struct, frozen=True):
    project: str
    before: Mapping[str, ServiceMounts]
    after: Mapping[str, ServiceMounts]
    existing: frozenset[str]
    is_rollback: bool
    orphans: Collection[str]

    def hazards(self) -> Iterator[VolumeHazard]:
        """Yield the hazards, the most exact description of each first."""
        for service in sorted(self.before):
            successor = self._successor(service)
            if successor is not None:
                yield from self._compare_paths(service, successor)
                yield from self._compare_names(service, successor)
                yield from self._compare_databases(service, successor)
                yield from self._compare_covers(service, successor)
            elif not self.is_rollback:
                yield from self._left_directories(service)
            yield from self._unmounted(service, successor)
        if self.is_rollback:
            yield from self._deleted()
        yield from self._compare_spread()

    def _successor(self, service: str) -> str | None:
        """Return the service's name in the wanted release. A renamed one is recognised by its mounts."""
        if service in self.after and service not in self.orphans:
            return service
        old = self.before[service]
        added = {name: new for name, new in sorted(self.after.items()) if name not in self.before and new.has_data}
        same_volume = [name for name, new in added.items() if new.volumes & old.volumes]
        same_path = [name for name, new in added.items() if new.by_path.keys() & old.by_path.keys()]
        same_both = [name for name in same_volume if name in same_path]
        unknown_paths = [name for name, new in added.items() if not (new.by_path and old.by_path)]
        return next(iter(same_both or same_path or same_volume or unknown_paths), None)

    def _compare_paths(self, service: str, successor: str) -> Iterator[VolumeHazard]:
        old = self.before[service]
        new = self.after[successor]
        for path in sorted({*old.by_path, *new.by_path}):
            old_source = old.source_at(path)
            new_source = new.source_at(path)
            if old_source is None or old_source == new_source or old_source.parts[0] not in self.existing:
                continue
            if self._may_be_unrecorded(old, new, path):
                continue
            volume = old_source.parts[0]
            other_paths = [other for other in new.paths_of(volume) if other not in old.paths_of(volume)]
            if new_source is not None:
                yield self._replaced(service, successor, old_source, new_source, path)
            elif volume == HOST:
                consequence = f"`{successor}` would no longer have {_describe(old_source)} at {path}"
                yield self._hazard(HazardKind.UNMOUNTED, service, volume, consequence, "keep that mount if it has data")
            elif other_paths:
                consequence = f"`{successor}` would find the volume `{volume}` at {other_paths[0]} instead of {path}"
                remedy = f"keep it at {path}, unless the service looks for its data at the new path"
                yield self._hazard(HazardKind.MOVED, service, volume, consequence, remedy)
            elif self._drops_part(old_source, new) and old.may_write(volume):
                consequence = f"`{successor}` would no longer have {_describe(old_source)} at {path}"
                yield self._hazard(HazardKind.UNMOUNTED, service, volume, consequence, "keep that mount")

    def _may_be_unrecorded(self, old: ServiceMounts, new: ServiceMounts, path: str) -> bool:
        """Return whether both may mount one host directory here. A release of 1.0.0 or earlier lists none."""
        if path in new.paths_of(HOST) and path not in old.by_path:
            return any(path in mount.covered for mount in old.by_path.values())
        return self.is_rollback and path in old.paths_of(HOST) and path not in new.by_path

    @staticmethod
    def _drops_part(source: PurePosixPath, new: ServiceMounts) -> bool:
        """Return whether the service keeps only other directories of the source's volume."""
        kept = [new.by_path[path].source for path in new.paths_of(source.parts[0])]
        return bool(kept) and not any(map(source.is_relative_to, kept))

    def _compare_names(self, service: str, successor: str) -> Iterator[VolumeHazard]:
        """Yield the volumes that are exchanged for others, where the mount points differ too or are not recorded."""
        old = self.before[service]
        new = self.after[successor]
        dropped = sorted((old.volumes - new.volumes) & self.existing)
        gained = sorted(new.volumes - old.volumes)
        if len(dropped) == len(gained) == 1:
            yield self._replaced(service, successor, PurePosixPath(dropped[0]), PurePosixPath(gained[0]))
        elif gained:  # a remedy that guessed the pairs could load data into the wrong volume
            kind = HazardKind.DIFFERENT if self.existing.issuperset(gained) else HazardKind.EMPTY
            names = ", ".join(f"`{name}`" for name in gained)
            for volume in dropped:
                consequence = f"`{successor}` would start on {names}, without the data in the volume `{volume}`"
                yield self._hazard(kind, service, volume, consequence, _mount_by_name(volume))

    def _compare_databases(self, service: str, successor: str) -> Iterator[VolumeHazard]:
        """Yield the databases that the server would no longer open, as with another PGDATA or `appendonly`."""
        old = self.before[service]
        new = self.after[successor]
        if not new.databases:  # its command does not show where it keeps its data
            return
        opened = [new.source_at(path) for path in new.databases]
        for path in old.databases:
            source = old.source_at(path)
            if source is None or source in opened or source.parts[0] not in self.existing:
                continue
            consequence = (
                f"`{successor}` would load its database from {new.databases[0]} instead of {_describe(source)},"
                " which has its current data"
            )
            is_log = PurePosixPath(new.databases[0]).name.startswith("appendonly")
            move = "run `CONFIG SET appendonly yes`" if is_log else "moved the data"
            remedy = (
                f"keep the settings that select {path}, unless you have {move};"
                f" to load a dump afterwards, add `--allow-empty {successor}`"
            )
            hazard = self._hazard(HazardKind.DIFFERENT, service, source.parts[0], consequence, remedy)
            yield replace(hazard, opened=tuple(str(other) for other in opened if other is not None))

    def _compare_covers(self, service: str, successor: str) -> Iterator[VolumeHazard]:
        """Yield the directories of a volume that another kind of mount would hide."""
        old = self.before[service]
        was_covered = {path for mount in old.by_path.values() for path in mount.covered}
        covered = {path for mount in self.after[successor].by_path.values() for path in mount.covered}
        for path in sorted(covered - was_covered):
            source = old.source_at(path)
            if source is None or source.parts[0] not in self.existing or not old.may_write(source.parts[0]):
                continue
            consequence = f"the new mount at {path} would hide {_describe(source)} from `{successor}`"
            remedy = "remove that mount if the directory has data"
            yield self._hazard(HazardKind.UNMOUNTED, service, source.parts[0], consequence, remedy)

    def _compare_spread(self) -> Iterator[VolumeHazard]:
        """Yield the volumes that change between one for the cluster and one on each node."""
        was_per_node = {volume for mounts in self.before.values() for volume in mounts.per_node}
        per_node = {volume for mounts in self.after.values() for volume in mounts.per_node}
        for service, old in sorted(self.before.items()):
            for volume in sorted(old.volumes & self.existing & (was_per_node ^ per_node)):
                if volume in per_node:
                    consequence = f"each node would get a volume `{volume}` of its own, and only one has the data"
                    remedy = "use `replicas` instead of `mode: global`"
                else:
                    consequence = f"each node has a volume `{volume}` of its own, and only one would be mounted"
                    remedy = "keep `mode: global` if the others have data"
                yield self._hazard(HazardKind.DIFFERENT, service, volume, consequence, remedy)

    def _unmounted(self, service: str, successor: str | None) -> Iterator[VolumeHazard]:
        old = self.before[service]
        for volume in sorted(old.volumes & self.existing):
            services = [name for name, new in self.after.items() if volume in new.volumes]
            if not services:
                consequence = f"no service would mount the volume `{volume}`, which has the data of `{service}`"
            elif successor is not None and successor not in services and old.may_write(volume):
                consequence = f"`{successor}` would no longer mount the volume `{volume}`, which has its data"
            else:
                continue
            if volume in old.shipped:
                remedy = "the volume is not deleted, but keep that mount, without `:ro`, if the data is still needed"
            else:  # an anonymous mount may still be there, in what has become a job or has several instances
                remedy = f"the volume is not deleted; {_mount_by_name(volume, *old.paths_of(volume)[:1])}"
            yield self._hazard(HazardKind.UNMOUNTED, service, volume, consequence, remedy)

    def _left_directories(self, service: str) -> Iterator[VolumeHazard]:
        """Yield the host directories of a removed service that no other mounts."""
        old = self.before[service]
        kept = [new.by_path[path].source for new in self.after.values() for path in new.paths_of(HOST)]
        for source in (old.by_path[path].source for path in old.paths_of(HOST)):
            if not any(map(source.is_relative_to, kept)):
                consequence = f"no service would mount {_describe(source)}, which has the data of `{service}`"
                yield self._hazard(HazardKind.UNMOUNTED, service, HOST, consequence, "the directory is not deleted")

    def _deleted(self) -> Iterator[VolumeHazard]:
        in_use = {volume for old in self.before.values() for volume in old.volumes}
        for service, new in sorted(self.after.items()):
            for volume in sorted(new.volumes - new.shipped - self.existing - in_use):
                yield VolumeHazard(
                    kind=HazardKind.DELETED,
                    service=service,
                    volume=volume,
                    consequence=f"the volume `{volume}` no longer exists, so `{service}` would start on an empty one",
                    remedy=f"first run `manor backup restore {self.project}/{volume}`",
                )

    def _replaced(
        self, service: str, successor: str, old: PurePosixPath, new: PurePosixPath, path: str | None = None
    ) -> VolumeHazard:
        volume = old.parts[0]
        replacement = new.parts[0]
        where = f" at {path}" if path else ""
        instead = f"{where} instead of {_describe(old)}, which has its current data"
        if replacement in self.existing:
            consequence = f"`{successor}` would start on {_describe(new)}{instead}"
            remedy = "keep the old mount, unless the new one has the data that you want"
            return self._hazard(HazardKind.DIFFERENT, service, volume, consequence, remedy)
        state = "new" if replacement in self.after[successor].shipped else "empty"
        consequence = f"`{successor}` would start on the {state} volume `{replacement}`{instead}"
        if volume in self.before[service].shipped:
            # Mounted by its name, the volume would get no more of the checkout's files.
            remedy = "keep the old mount, with a symlink under its old name if you have renamed the path"
            if replacement in self.after[successor].shipped:
                remedy += f"; or {copy_into_checkout(service, path or 'PATH', 'PATH')}"
        else:
            remedy = _mount_by_name(volume, path) if len(old.parts) == 1 else "keep the old mount"
        return self._hazard(HazardKind.EMPTY, service, volume, consequence, remedy)

    def _hazard(self, kind: HazardKind, service: str, volume: str, consequence: str, remedy: str) -> VolumeHazard:
        if self.is_rollback:
            remedy = "to keep using the data, deploy the earlier code with the current mounts"
        successor = self._successor(service) or ""
        return VolumeHazard(
            kind=kind, service=service, volume=volume, consequence=consequence, remedy=remedy, successor=successor
        )


def copy_into_checkout(service: str, directory: str, local: str) -> str:
    """Return a remedy that carries what a service has written over to files of the next release."""
    copy = f"manor cp {service}:{directory}/. {local}"
    return f"copy the data into your checkout with `{copy}`, `chown` it to the user that writes it, and use --yes"


def _mount_by_name(volume: str, path: str | None = None) -> str:
    """Return a remedy that keeps the volume. A copy after the deployment would drop what was written until then."""
    return f"to keep the data, mount `{volume}:{path or 'PATH'}`, and list `{volume}` in the top-level `volumes`"


def _describe(source: PurePosixPath) -> str:
    volume, *directories = source.parts
    if volume == HOST:
        return f"the node's directory {source}"
    if directories:
        return f"`{'/'.join(directories)}` in the volume `{volume}`"
    return f"the volume `{volume}`"
