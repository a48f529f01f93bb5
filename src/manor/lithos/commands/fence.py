"""The node's side of fencing: refuse all later starts with a volume, and stop the containers that have it mounted.

It needs no daemon, because the node may have left the cluster through a failure of theirs.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final

from manor.config.polling import polls
from manor.host.kernel import cgroups, process
from manor.host.lithos_files.master_config import Places
from manor.host.lithos_files.state import Record, RecordStore
from manor.host.volumes.disk.volume import Volume
from manor.host.volumes.fence import FenceRequest, FenceResult, LiftRequest, LiftResult, withdraw_fence, write_fence
from manor.host.volumes.presence import OwnVolumes
from manor.lithos.commands.stop import stop_container
from manor.lithos.errors import Fatal
from manor.lithos.own_volumes import own_volumes_of
from manor.lithos.process_config import DEFAULT_MASTER_CONFIG, read_master, sandbox_of
from manor.model.names import is_plain_name
from manor.model.volumes.unsaved import KilledServer

_POLL_S: Final = 0.1
_STARTED_WITHIN_S: Final = 60.0
_READY_WITHIN_S: Final = 60.0


def fence_volumes(request: FenceRequest, master: Path = Path(DEFAULT_MASTER_CONFIG)) -> FenceResult:
    """Return once no process has these volumes mounted, and no container can mount them. Raises ManorError, OSError."""
    places, own = _read_node(master)
    volumes = [_find_volume(places, key) for key in request.generations]
    for key, generation in request.generations.items():
        write_fence(places.volume_fences, key, generation, own, request.holder)
    result = _stop_users(places, volumes, {key.partition("/")[0] for key in request.generations})
    for volume in volumes:
        volume.require_unused()
    return result


def lift_fence(request: LiftRequest, master: Path = Path(DEFAULT_MASTER_CONFIG)) -> LiftResult:
    """Withdraw a command's fence, and wait for the instances that it has stopped. Raises ManorError, OSError."""
    places, own = _read_node(master)
    fenced = [key for key in request.volumes if not withdraw_fence(places.volume_fences, key, own, request.holder)]
    for _ in polls(_READY_WITHIN_S, _POLL_S):
        ready = {record.name for record in _read_records(places) if _is_ready(record)}
        not_ready = [name for name in request.stopped if name not in ready]
        if fenced or not not_ready:
            break
    return LiftResult(fenced=fenced, not_ready=not_ready)


def _read_node(master: Path) -> tuple[Places, OwnVolumes]:
    config = read_master(master).value
    return Places.of(config, master), own_volumes_of(config)


def _find_volume(places: Places, key: str) -> Volume:
    sandbox, _, name = key.partition("/")
    directory = sandbox_of(places, sandbox).value.volumes_dir
    if directory is None or not is_plain_name(name):
        raise Fatal(f"the sandbox `{sandbox}` cannot have a volume `{name}`")
    return Volume(Path(directory, name))


def _stop_users(places: Places, volumes: Sequence[Volume], sandboxes: Collection[str]) -> FenceResult:
    """Stop the containers that have a volume mounted, including those that began to start before its fence.

    A start writes its record before it looks for a fence, so the first listing has all of those.
    """
    deadline = time.monotonic() + _STARTED_WITHIN_S
    records = _read_records(places)
    earlier = {record.id for record in records if record.name.partition("/")[0] in sandboxes}
    result = FenceResult(stopped=[], killed=[])
    while True:
        is_late = time.monotonic() > deadline
        users = [record for record in records if record.init_pid is not None and _has_mounted(record, volumes)]
        with ThreadPoolExecutor(len(users) or 1) as pool:
            for killed in pool.map(partial(_stop, places), users):
                result.killed.extend(killed)
        result.stopped.extend(record.name for record in users if record.owner == "master")
        starting = [record for record in records if record.id in earlier and _is_starting(record)]
        # A starting container is killed here, because its master may have died.
        for record in starting:
            if _has_mounted(record, volumes):
                _kill(record)
        if not starting:
            return result
        if is_late:
            raise Fatal(f"{starting[0].name} is still starting after {_STARTED_WITHIN_S:g} s")
        time.sleep(_POLL_S)
        records = _read_records(places)


def _stop(places: Places, record: Record) -> list[KilledServer]:
    killed = stop_container(places, record)
    _kill(record)
    return killed


def _kill(record: Record) -> None:
    if not cgroups.kill_all(record.cgroup):
        raise Fatal(f"{record.name} was killed, but still has processes")


def _is_ready(record: Record) -> bool:
    is_alive = process.is_alive(record.init_pid, record.init_start_time)
    return is_alive and record.state == "running" and record.ready_at is not None


def _read_records(places: Places) -> list[Record]:
    records, _ = RecordStore(places.records).read_all()
    return [record for record in records if record.boot_id == process.boot_id() and record.cgroup]


def _has_mounted(record: Record, volumes: Sequence[Volume]) -> bool:
    pids = cgroups.processes(record.cgroup, recursive=True)
    return any(volume.is_mounted_by(pid) for pid in pids for volume in volumes)


def _is_starting(record: Record) -> bool:
    is_abandoned = record.owner == "cmd" and not process.is_alive(record.owner_pid, record.owner_start_time)
    return record.state == "starting" and record.init_pid is None and not is_abandoned
