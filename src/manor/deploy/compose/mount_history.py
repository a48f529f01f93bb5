"""Look up what earlier deployments and restores have decided about a mounted path."""

from __future__ import annotations

from manor.deploy.compose.service import Target
from manor.model.project_section import DATA, FILES, MountRecord
from manor.model.volumes.path_volumes import volume_for, volume_names


class MountHistory:
    """The decisions that a cluster has. A `key` is a path as the project names it."""

    def __init__(self, target: Target) -> None:
        self._existing = frozenset(target.volumes or ())
        self._mounted = frozenset(target.mounted_volumes)
        self._records = {record.volume: record for record in target.mounts if self.knows(record.volume)}

    def exists(self, volume: str) -> bool:
        """Return whether a node has the volume. That of files exists from the service's first write."""
        return volume in self._existing

    def knows(self, volume: str) -> bool:
        return volume in self._existing or volume in self._mounted

    def find(self, key: str) -> MountRecord | None:
        """Return the record of a path's own volume. Up to 1.0.0, the kind could be in its name instead."""
        names = [name for name in volume_names(key) if self.knows(name)]
        if not names:
            return None
        volume = max(names, key=lambda name: (name in self._existing, name in self._mounted, name in self._records))
        kind = DATA if volume == volume_for(key) else FILES
        return self._records.get(volume) or MountRecord(path=key, kind=kind, volume=volume)

    def has_file(self, key: str) -> bool:
        """Return whether a node has a volume that is known to hold this path as a single file."""
        record = self._records.get(volume_for(key, shipped=True))
        return record is not None and record.is_file and self.exists(record.volume)

    def kind_of_part(self, key: str, volume: str) -> str | None:
        """Return the kind of a path that is recorded as a part of this volume."""
        record = self._records.get(volume)
        return None if record is None else record.parts.get(key)

    def key_of(self, absolute: str) -> str | None:
        """Return the key that an absolute path got first, which depends on whether that checkout contained it."""
        if self.find(absolute) is not None:
            return absolute
        return next((record.path for record in self._records.values() if record.absolute == absolute), None)
