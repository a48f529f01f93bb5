"""Record the seeds, which are the files that images have below their volumes, for `plan/lacking_files.py`."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterator
from pathlib import Path

from msgspec.structs import replace

from manor.deploy.deployment.assemble.image_files import files_below
from manor.deploy.deployment.release import BuiltRelease, BuiltService
from manor.host.lithos_files.container import ContainerConfig, DataVolume
from manor.model.release import ReleaseSpec


def with_seeds(spec: ReleaseSpec, release: BuiltRelease) -> ReleaseSpec:
    """Return the release with the digest of each seed. A job repeats no daemon's seed."""
    seeds = {daemon.name: _seed_digests(daemon) for daemon in release.built(spec.daemons)}
    of_daemons = {seed for digests in seeds.values() for seed in digests.items()}
    for job in release.built(spec.commands):
        seeds[job.name] = dict(seed for seed in _seed_digests(job).items() if seed not in of_daemons)
    return spec.map_services(lambda name, record: replace(record, seeds=seeds.get(name, record.seeds)))


def _seed_digests(service: BuiltService) -> dict[str, str]:
    _, _, root, config = service
    return {volume: digest for path, volume in _seeded_volumes(config) if (digest := _digest_below(root, config, path))}


def _seeded_volumes(config: ContainerConfig) -> Iterator[tuple[str, str]]:
    """Yield the mount point and name of each volume that starts with the image's files."""
    for path, volume in config.volumes.items():
        if isinstance(volume, DataVolume) and volume.name and volume.seed and not (volume.ship or volume.subpath):
            yield path, volume.name


def _digest_below(root: Path, config: ContainerConfig, mount_point: str) -> str | None:
    """Hash the image's files that a volume covers. None if there are none."""
    files = {f"{mount_point}/{path}": file.content for path, file in files_below(root, mount_point).items()}
    covered = sorted((os.fsencode(path[1:]), files[path]) for path in files.keys() - config.hidden_files)
    return hashlib.sha256(repr(covered).encode()).hexdigest()[:16] if covered else None
