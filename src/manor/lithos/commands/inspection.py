"""The node's side of an inspection: its copies of volumes, its fences, and the instances that lithos holds back."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from manor.config.errors import ManorError
from manor.host.kernel import cgroups, process
from manor.host.lithos_files.master_config import Places
from manor.host.lithos_files.state import Record, RecordStore, read_status
from manor.host.volumes.disk.volume import Volume
from manor.host.volumes.fence import VolumeFenced, require_unfenced
from manor.host.volumes.inspection import InspectedCopy, InspectedInstance, Inspection, InspectionRequest
from manor.host.volumes.presence import OwnVolumes, read_label, require_disk
from manor.lithos.master.lock import running_master
from manor.lithos.own_volumes import own_volumes_of
from manor.lithos.process_config import DEFAULT_MASTER_CONFIG, read_master, sandbox_of
from manor.lithos.validation.machine_config import read_configured, wanted
from manor.model.names import is_plain_name

_MEASURED_WITHIN_S: Final = 5.0  # for all copies together


def inspect_node(request: InspectionRequest, master: Path = Path(DEFAULT_MASTER_CONFIG)) -> Inspection:
    """Return what the node has. It changes no volume. Raises ManorError, OSError."""
    config = read_master(master).value
    places = Places.of(config, master)
    own = own_volumes_of(config)
    all_records, _ = RecordStore(places.records).read_all()
    records = [record for record in all_records if record.boot_id == process.boot_id() and record.cgroup]
    keys = sorted(own.labels.keys() - own.replicated.keys()) if request.volumes is None else request.volumes
    copies = {}
    errors = {}
    for key in keys:
        try:
            copies[key] = _inspect_copy(places, key, records, _MEASURED_WITHIN_S / len(keys))
        except (ManorError, OSError) as error:
            errors[key] = str(error)
    return Inspection(
        now=time.time_ns() // 1_000_000,
        assigned=own.labels,
        fences=_fences_in_force(places.volume_fences, own),
        copies=copies,
        errors=errors,
        instances=_inspect_instances(places, records),
    )


def _inspect_copy(places: Places, key: str, records: Sequence[Record], within_s: float) -> InspectedCopy | None:
    sandbox, _, name = key.partition("/")
    directory = sandbox_of(places, sandbox).value.volumes_dir
    if directory is None or not is_plain_name(name):
        return None
    volume = Volume(Path(directory, name))
    require_disk(volume.path, places.volume_disks)
    if not volume.path.exists():
        return None
    label = read_label(volume.path)
    size, written_ns, is_partial = _measure(volume.path, time.monotonic() + within_s)
    return InspectedCopy(
        path=str(volume.path),
        generation=None if label is None else label.generation,
        size=size,
        written_ts=written_ns // 1_000_000,
        is_partial=is_partial,
        users=[
            record.name
            for record in records
            if any(map(volume.is_mounted_by, cgroups.processes(record.cgroup, recursive=True)))
        ],
    )


def _measure(top: Path, deadline: float) -> tuple[int, int, bool]:
    """Return a tree's bytes on disk, its latest ctime in ns, and whether some of it was left out."""
    size = 0
    written_ns = top.stat().st_ctime_ns
    errors: list[OSError] = []
    for directory, subdirectories, files in os.walk(top, onerror=errors.append):
        for name in (*subdirectories, *files):
            if time.monotonic() > deadline:
                return size, written_ns, True
            with contextlib.suppress(FileNotFoundError):
                status = os.lstat(os.path.join(directory, name))
                size += 512 * status.st_blocks
                written_ns = max(written_ns, status.st_ctime_ns)
    return size, written_ns, not all(isinstance(error, FileNotFoundError) for error in errors)


def _fences_in_force(directory: Path, own: OwnVolumes) -> dict[str, str]:
    fences = {}
    for path in sorted(directory.glob("*/[!.]*")):
        key = str(path.relative_to(directory))
        try:
            require_unfenced(directory, key, own)
        except VolumeFenced:
            fences[key] = str(path)
    return fences


def _inspect_instances(places: Places, records: Sequence[Record]) -> list[InspectedInstance] | None:
    try:
        status = read_status(places.status_file)
    except ValueError:
        return None
    if status is None or running_master(places.pid_file) is None:
        return None
    configured = wanted(read_configured(places), records).instances
    volumes = {name: instance.named_volumes for name, instance in configured.items()}
    return [InspectedInstance.of(instance, volumes.get(instance.name)) for instance in status.instances]
