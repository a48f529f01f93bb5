"""Refuse or delay a start that would give a service an empty or outdated directory in place of its data."""

from __future__ import annotations

from pathlib import Path

from msgspec.structs import replace

from manor.host.kernel.files import exists
from manor.host.lithos_files.container import DataVolume
from manor.host.volumes.attached import NotAttached, replicated_path
from manor.host.volumes.disk.volumes_dir import make_volumes_dir
from manor.host.volumes.fence import VolumeFenced, require_unfenced
from manor.host.volumes.pending_logins import describe_failure, read_pending_logins
from manor.host.volumes.presence import (
    DiskNotMounted,
    OutdatedCopy,
    OwnVolumes,
    read_label,
    remove_label,
    require_current,
    require_disk,
    write_label,
)
from manor.lithos.errors import StartDelayed, StartRefused
from manor.lithos.instance.host import Host
from manor.lithos.own_volumes import own_volumes_of
from manor.lithos.validation.results import HostPath, Instance, PlannedVolume


def require_volumes(instance: Instance, host: Host) -> Instance:
    """Return it with the paths at which its replicated volumes are attached. Raises StartRefused, OSError."""
    volumes = tuple(_require(planned, instance, host) for planned in instance.volumes)
    for planned in volumes if instance.entry.kind == "Daemon" else ():
        _require_own_logins(planned)
    return replace(instance, volumes=volumes)


def _require_own_logins(planned: PlannedVolume) -> None:
    """Keep a service off a copied database that still has its source's passwords."""
    if not isinstance(planned.volume, DataVolume) or planned.host is None:
        return
    path = Path(planned.host.path)
    if (pending := read_pending_logins(path)) is None:
        return
    if pending.failure:
        raise StartRefused(f"volume `{planned.volume.name}`: {describe_failure(path, pending)}")
    raise StartDelayed(f"volume `{planned.volume.name}`: manor-backup.service is setting its database's passwords")


def _require(planned: PlannedVolume, instance: Instance, host: Host) -> PlannedVolume:
    if not isinstance(planned.volume, DataVolume) or planned.host is None:
        return planned
    path = Path(planned.host.path)
    name = planned.volume.name
    key = f"{instance.name.sandbox}/{name}"
    own = OwnVolumes() if name is None else own_volumes_of(host.config)
    planned = replace(planned, must_exist=key in own.existing)  # a conversion may take it away before it is mounted
    try:
        if name is not None:
            require_unfenced(host.places.volume_fences, key, own)
        if (attached := replicated_path(key, own)) is not None:
            _require_copy(attached, key, own)
            return replace(planned, host=HostPath(base=str(attached.parent), beneath=attached.name))
        require_disk(path, host.places.volume_disks)
        if name is not None:
            _require_copy(path, key, own)
    except (NotAttached, VolumeFenced) as error:
        raise StartDelayed(f"volume `{name}`: {error}") from error
    except (DiskNotMounted, OutdatedCopy) as error:
        raise StartRefused(f"volume `{name or planned.mount_point}`: {error}") from error
    return planned


def _require_copy(path: Path, key: str, own: OwnVolumes) -> None:
    if exists(path):
        require_current(path, own.oldest_copies.get(key, 0))
    elif key in own.existing:
        raise StartRefused(f"volume `{path.name}` is missing from {path.parent}; mount its disk, or restore a backup")
    else:
        remove_label(path)
    label = read_label(path)
    if key in own.labels and (label is None or label.generation < own.labels[key].generation):
        make_volumes_dir(path.parent)
        write_label(path, own.labels[key])
