"""Refuse a start that would give a service an empty or outdated directory in place of its data."""

from __future__ import annotations

from pathlib import Path

from manor.lithos.errors import StartRefused
from manor.lithos.formats.container import DataVolume
from manor.lithos.instance.data_volumes import make_volumes_dir
from manor.lithos.instance.host import Host
from manor.lithos.validation.results import Instance
from manor.volumes.presence import (
    OWN_VOLUMES_FILE,
    DiskNotMounted,
    OutdatedCopy,
    OwnVolumes,
    read_label,
    read_own_volumes,
    remove_label,
    require_current,
    require_disk,
    write_label,
)


def require_volumes(instance: Instance, host: Host) -> None:
    """Raises StartRefused, OSError."""
    for planned in instance.volumes:
        if not isinstance(planned.volume, DataVolume) or planned.host is None:
            continue
        path = Path(planned.host.path)
        name = planned.volume.name
        try:
            require_disk(path, host.places.volume_disks)
            if name is not None:
                own = read_own_volumes(Path(host.config.services_file).with_name(OWN_VOLUMES_FILE))
                _require_copy(path, f"{instance.name.sandbox}/{name}", own)
        except (DiskNotMounted, OutdatedCopy) as error:
            raise StartRefused(f"volume `{name or planned.mount_point}`: {error}") from error


def _require_copy(path: Path, key: str, own: OwnVolumes) -> None:
    if path.exists():
        require_current(path, own.oldest_copies.get(key, 0))
    elif key in own.existing:
        raise StartRefused(f"volume `{path.name}` is missing from {path.parent}; mount its disk, or restore a backup")
    else:
        remove_label(path)
    label = read_label(path)
    if key in own.labels and (label is None or label.generation < own.labels[key].generation):
        make_volumes_dir(path.parent)
        write_label(path, own.labels[key])
