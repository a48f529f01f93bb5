"""Turn a daemon's anonymous volume into a named one, without copying or deleting anything.

verwalter names a daemon's entry `NAME-a` and `NAME-b` in turn, so it has up to two anonymous volumes. The one in use
is that of the entry which is being replaced, unless the project was removed in between, which restarts the turns. It is
renamed, and a symlink stays in its place: after a rollback, the old release goes on with the same data.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import re
from pathlib import Path

from msgspec.structs import replace

from manor.host.kernel.files import exists, locked_directory, sync_directory
from manor.host.lithos_files.container import DataVolume
from manor.host.lithos_files.field_types import InstanceName
from manor.host.lithos_files.output import log_of
from manor.lithos.validation.results import HostPath, Instance, PlannedVolume
from manor.lithos.validation.volumes import anonymous_path


def adopt_volumes(instance: Instance, logs: Path) -> None:
    """Fill each new volume that `adopts`. `logs` is `Places.output`. Raises OSError."""
    for planned in instance.volumes:
        if isinstance(planned.volume, DataVolume) and planned.volume.adopts and planned.host is not None:
            _adopt(planned.host, instance.name, planned.mount_point, logs)


def _adopt(place: HostPath, name: InstanceName, mount_point: str, logs: Path) -> None:
    base, named = Path(place.base), Path(place.path)
    if name.is_command or exists(named) or not exists(base / ".anonymous"):
        return
    other = re.sub(r"-[ab]\Z", lambda found: "-b" if found[0] == "-a" else "-a", name.process)
    replaced, same = (InstanceName.parse(f"{name.sandbox}/{process}.{name.index}") for process in (other, name.process))
    with locked_directory(base / ".anonymous"):
        paths = (base / anonymous_path(owner, mount_point) for owner in (replaced, same))
        copies = [path for path in paths if path.is_dir() and not path.is_symlink()]
        if not copies or exists(named):
            return
        copy = copies[0]
        if len(copies) == 2:  # a log ends when its entry stops, so a release that was rolled back is never the later
            last_used = max(_changed_at(copy), _changed_at(Path(log_of(replaced, "file", logs))))
            copy = copies[1] if _changed_at(copies[1]) > last_used else copy
        copy.rename(named)
        copy.symlink_to(os.path.relpath(named, copy.parent))
        sync_directory(base)


def _changed_at(top: Path) -> int:
    """Return the time of the last change to a file or in a tree; 0 if it is missing."""
    below = (os.path.join(parent, name) for parent, directories, files in os.walk(top) for name in directories + files)
    latest = 0
    for path in itertools.chain([str(top)], below):
        with contextlib.suppress(FileNotFoundError):
            latest = max(latest, os.lstat(path).st_ctime_ns)
    return latest


def follow_adoptions(instance: Instance) -> Instance:
    """Point the instance's anonymous volumes to the named ones that they have become. Raises OSError."""
    return replace(instance, volumes=tuple(map(_followed, instance.volumes)))


def _followed(planned: PlannedVolume) -> PlannedVolume:
    if not isinstance(planned.volume, DataVolume) or planned.volume.name is not None or planned.host is None:
        return planned
    link = Path(planned.host.path)
    if not link.is_symlink():
        return planned
    if not exists(link):  # the named volume was moved or removed
        link.unlink()
        return planned
    return replace(planned, host=HostPath(base=planned.host.base, beneath=link.readlink().name))
