"""Decide which kept writable layer an instance gets, and delete the layers that the processes files no longer keep.

A layer is the file `VOLUMES_DIR/.layers/POOL/PROCESS.N`. It is named after the instance that has it, or had it last.
Entries with the same image or `layer-key`, config and variables share a pool. An instance without a layer takes over a
spare one, whose instance is no longer configured: that is how the files reach the renamed entry of a restart. A pool
keeps spare layers only while it has at most `keep-layers` in all.

The files and the processes files are the only state, so the next collection finishes one that was interrupted.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from manor.host.kernel.files import exists, sync_directory
from manor.host.lithos_files.field_types import InstanceName
from manor.host.lithos_files.master_config import Places
from manor.host.lithos_files.state import RecordStore
from manor.lithos.errors import StartDelayed
from manor.lithos.instance.first_files import is_unwritten
from manor.lithos.instance.kept_root import mount_point_of, unmount_kept_root
from manor.lithos.validation.results import DesiredState, Instance, LayerPools
from manor.model.writable_layers import LayerUsage

_LAYERS_DIR: Final = ".layers"
_STAT_BLOCK_BYTES: Final = 512


class KeptLayers:
    """The kept layers of one master. Its methods block, and may run in several threads."""

    def __init__(self, places: Places, wanted: DesiredState) -> None:
        self._places = places
        self.wanted = wanted
        # Each sandbox has its own lock, so that a hung disk delays no other sandbox.
        self._locks: dict[str, threading.Lock] = {}

    def claim(self, instance: Instance) -> Path | None:
        """Return the file of the instance's layer, which may not exist yet; None if it keeps none.

        Raises StartDelayed while the container that it succeeds still runs, and OSError.
        """
        name, volumes_dir = instance.name, instance.limits.volumes_dir
        if not instance.container.writable_root_on_disk or volumes_dir is None:
            return None
        file = Path(volumes_dir, _LAYERS_DIR, instance.entry.layer_pool, f"{name.process}.{name.index}")
        if exists(file):
            return file
        if not instance.entry.keep_layers:
            return None
        with self._locks.setdefault(name.sandbox, threading.Lock()):
            spare = self._spare(name.sandbox, file.parent)
            if spare:
                last_user = min(spare, key=lambda other: (other.index != name.index, other))
                if self._is_running(last_user):
                    raise StartDelayed(f'it gets the writable layer of "{last_user}", which is still stopping')
                spare[last_user].rename(file)
                sync_directory(file.parent)
        return file

    def collect(self, sandbox: str) -> None:
        """Delete a sandbox's surplus layers. One that a container still uses is freed when it exits. Raises OSError."""
        with self._locks.setdefault(sandbox, threading.Lock()):
            if (pools := self.wanted.layer_pools.get(sandbox)) is None:
                return
            for pool in _pool_directories(pools):
                spare = self._spare(sandbox, pool)
                surplus = len(_layers_in(sandbox, pool)) - pools.sizes.get(pool.name, 0)
                for name in sorted(spare, key=lambda name: name.index, reverse=True)[: max(0, surplus)]:
                    with contextlib.suppress(FileNotFoundError):
                        unmount_kept_root(mount_point_of(spare[name], sandbox, self._places))
                    spare[name].unlink()
                if pool.name not in pools.sizes:
                    pool.rmdir()

    def unmount_deleted(self) -> None:
        """Unmount the layers whose files an operator has deleted, which would otherwise keep their space."""
        for sandbox, pools in self.wanted.layer_pools.items():
            with contextlib.suppress(OSError), self._locks.setdefault(sandbox, threading.Lock()):
                # A layer has its file before it is mounted, so the mounts are listed first.
                targets = set(self._places.kept_roots.glob(f"{sandbox}+*"))
                for pool in _pool_directories(pools):
                    targets -= {mount_point_of(file, sandbox, self._places) for file in pool.iterdir()}
                for target in targets:
                    unmount_kept_root(target)

    def measure(self) -> dict[str, LayerUsage]:
        """Return the disk space of each layer that can be read, by instance name."""
        usage = {}
        for sandbox, pools in self.wanted.layer_pools.items():
            with contextlib.suppress(OSError):
                for pool in _pool_directories(pools):
                    disk = next(str(path) for path in pool.resolve().parents if path.is_mount())
                    for name, file in _layers_in(sandbox, pool).items():
                        with contextlib.suppress(FileNotFoundError):
                            stored = file.stat()
                            size = stored.st_blocks * _STAT_BLOCK_BYTES
                            unwritten = is_unwritten(mount_point_of(file, sandbox, self._places))
                            usage[str(name)] = LayerUsage(size, disk, not stored.st_size, unwritten)
        return usage

    def _spare(self, sandbox: str, pool: Path) -> dict[InstanceName, Path]:
        """Return the layers of a pool that belong to no configured instance."""
        return {name: file for name, file in _layers_in(sandbox, pool).items() if self._pool_of(name) != pool.name}

    def _pool_of(self, name: InstanceName) -> str | None:
        if (instance := self.wanted.instances.get(str(name))) is not None:
            return instance.entry.layer_pool
        broken = self.wanted.broken.get(str(name))
        return None if broken is None else broken.layer_pool

    def _is_running(self, name: InstanceName) -> bool:
        records = RecordStore(self._places.records).read_all(f"{name.sandbox}+{name.process}.{name.index}+*")[0]
        return any(record.state != "ended" for record in records)


def unmount_kept_roots(places: Places) -> None:
    """Unmount all layers, which flushes them. Their files stay."""
    for target in places.kept_roots.iterdir():
        with contextlib.suppress(OSError):
            unmount_kept_root(target)


def _pool_directories(pools: LayerPools) -> Iterator[Path]:
    return Path(pools.volumes_dir, _LAYERS_DIR).glob("*/")


def _layers_in(sandbox: str, pool: Path) -> dict[InstanceName, Path]:
    layers = {}
    for file in pool.glob("*"):
        # A file that is not named after an instance belongs to the operator.
        with contextlib.suppress(ValueError):
            layers[InstanceName.parse(f"{sandbox}/{file.name}")] = file
    return layers
