"""Refuse a start that would give a service an empty or outdated directory in place of its data."""

from __future__ import annotations

from pathlib import Path

from manor.lithos.errors import StartRefused
from manor.lithos.formats.container import DataVolume
from manor.lithos.instance.host import Host
from manor.lithos.validation.results import Instance
from manor.volumes.presence import OWN_VOLUMES_FILE, DiskNotMounted, read_own_volumes, require_disk


def require_volumes(instance: Instance, host: Host) -> None:
    """Raises StartRefused, OSError."""
    own_volumes = Path(host.config.services_file).with_name(OWN_VOLUMES_FILE)
    for planned in instance.volumes:
        if not isinstance(planned.volume, DataVolume) or planned.host is None:
            continue
        path = Path(planned.host.path)
        name = planned.volume.name or planned.mount_point
        try:
            require_disk(path, host.places.volume_disks)
        except DiskNotMounted as error:
            raise StartRefused(f"volume `{name}`: {error}") from error
        if not path.exists() and f"{instance.name.sandbox}/{name}" in read_own_volumes(own_volumes).existing:
            raise StartRefused(f"volume `{name}` is missing from {path.parent}; mount its disk, or restore a backup")
