"""The node's side of fencing: refuse all later starts with a volume, and kill the containers that have it mounted.

It needs no daemon, because the node may have left the cluster through a failure of theirs.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Final

from manor.kernel import cgroups, process
from manor.lithos.errors import Fatal
from manor.lithos.formats.master_config import Places
from manor.lithos.formats.state import Record, RecordStore
from manor.lithos.process_config import DEFAULT_MASTER_CONFIG, read_master, sandbox_of
from manor.model.names import is_plain_name
from manor.volumes.disk.volume import Volume
from manor.volumes.fence import FenceRequest, write_fence
from manor.volumes.presence import OWN_VOLUMES_FILE, read_own_volumes

_POLL_S: Final = 0.1
_STARTED_WITHIN_S: Final = 60.0


def fence_volumes(request: FenceRequest, master: Path = Path(DEFAULT_MASTER_CONFIG)) -> None:
    """Return once no process has these volumes mounted, and no container can mount them. Raises ManorError, OSError."""
    config = read_master(master).value
    places = Places.of(config, master)
    own = read_own_volumes(Path(config.services_file).with_name(OWN_VOLUMES_FILE))
    volumes = [_find_volume(places, key) for key in request.generations]
    for key, generation in request.generations.items():
        write_fence(places.volume_fences, key, generation, own)
    _kill_users(places, volumes, {key.partition("/")[0] for key in request.generations})
    for volume in volumes:
        volume.require_unused()


def _find_volume(places: Places, key: str) -> Volume:
    sandbox, _, name = key.partition("/")
    directory = sandbox_of(places, sandbox).value.volumes_dir
    if directory is None or not is_plain_name(name):
        raise Fatal(f"the sandbox `{sandbox}` cannot have a volume `{name}`")
    return Volume(Path(directory, name))


def _kill_users(places: Places, volumes: Sequence[Volume], sandboxes: Collection[str]) -> None:
    """Kill the containers that have a volume mounted, including those that began to start before its fence.

    A start writes its record before it looks for a fence, so the first listing has all of those.
    """
    deadline = time.monotonic() + _STARTED_WITHIN_S
    records = _read_records(places)
    earlier = {record.id for record in records if record.name.partition("/")[0] in sandboxes}
    while True:
        for record in records:
            if _has_mounted(record, volumes) and not cgroups.kill_all(record.cgroup):
                raise Fatal(f"{record.name} was killed, but still has processes")
        starting = [record for record in records if record.id in earlier and _is_starting(record)]
        if not starting:
            return
        if time.monotonic() > deadline:
            raise Fatal(f"{starting[0].name} is still starting after {_STARTED_WITHIN_S:g} s")
        time.sleep(_POLL_S)
        records = _read_records(places)


def _read_records(places: Places) -> list[Record]:
    records, _ = RecordStore(places.records).read_all()
    return [record for record in records if record.boot_id == process.boot_id() and record.cgroup]


def _has_mounted(record: Record, volumes: Sequence[Volume]) -> bool:
    pids = cgroups.processes(record.cgroup, recursive=True)
    return any(volume.is_mounted_by(pid) for pid in pids for volume in volumes)


def _is_starting(record: Record) -> bool:
    is_abandoned = record.owner == "cmd" and not process.is_alive(record.owner_pid, record.owner_start_time)
    return record.state == "starting" and record.init_pid is None and not is_abandoned
