"""Turn a daemon's anonymous volume into a named one, without copying or deleting anything.

verwalter names a daemon's entry `NAME-a` and `NAME-b` in turn, so it has up to two anonymous volumes. The one in use
is that of the entry which is being replaced. It is renamed, and a symlink stays in its place: after a rollback, the old
release goes on with the same data.
"""

from __future__ import annotations

import os
import re
from dataclasses import replace
from pathlib import Path

from manor.kernel.files import locked_directory, sync_directory
from manor.lithos.formats.container import DataVolume
from manor.lithos.formats.field_types import InstanceName
from manor.lithos.validation.results import HostPath, Instance, PlannedVolume
from manor.lithos.validation.volumes import anonymous_path


def adopt(place: HostPath, name: InstanceName, mount_point: str) -> None:
    """Make the daemon's anonymous volume at this mount point the volume `place`, unless that exists. Raises OSError."""
    base, named = Path(place.base), Path(place.path)
    if name.is_command or named.exists() or not (base / ".anonymous").exists():
        return
    replaced = re.sub(r"-[ab]\Z", lambda found: "-b" if found[0] == "-a" else "-a", name.process)
    with locked_directory(base / ".anonymous"):
        for process in (replaced, name.process):
            copy = base / anonymous_path(InstanceName.parse(f"{name.sandbox}/{process}.0"), mount_point)
            if copy.is_dir() and not copy.is_symlink() and not named.exists():
                copy.rename(named)
                copy.symlink_to(os.path.relpath(named, copy.parent))
                sync_directory(base)


def follow_adoptions(instance: Instance) -> Instance:
    """Point the instance's anonymous volumes to the named ones that they have become. Raises OSError."""
    return replace(instance, volumes=tuple(map(_followed, instance.volumes)))


def _followed(planned: PlannedVolume) -> PlannedVolume:
    if not isinstance(planned.volume, DataVolume) or planned.volume.name is not None or planned.host is None:
        return planned
    link = Path(planned.host.path)
    if not link.is_symlink():
        return planned
    if not link.exists():  # the named volume was moved or removed
        link.unlink()
        return planned
    return replace(planned, host=HostPath(base=planned.host.base, beneath=link.readlink().name))
