"""Notices about a Compose project's volumes: those known before the build, and those that only the build reveals."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from manor.compose.compiler import NativeProject
from manor.compose.mounts import KEEP_IMAGE_VOLUMES
from manor.compose.parser.model import Project
from manor.delivery.layers import read_layer_file
from manor.delivery.source import shared_layers
from manor.deployment.release import Release
from manor.lithos.formats.container import DataVolume
from manor.lithos.process_config import ContainerConfig

SEEDS: Final = "seeds"  # of a daemon in a release: volume -> digest of the image's files at its mount point

ExpectedVolumes = Mapping[str, Mapping[str, DataVolume]]  # service -> mount point -> volume


def preview_volumes(
    project: Project,
    native: NativeProject,
    expected: ExpectedVolumes,
    current: Mapping[str, Any],
    existing: Collection[str],
) -> Iterator[str]:
    """Yield those notices of `review_volumes` that are known before the build."""
    for name in filter(expected.__contains__, native.release["daemons"]):
        yield from _mount_notices(project, name, expected[name], existing)


def review_volumes(
    project: Project, release: Release, current: Mapping[str, Any], existing: Collection[str]
) -> Iterator[str]:
    """Yield notices, and record in the release what the next deployment compares. `current` is the running release."""
    yield from _job_notices(project, release)
    for name, daemon, root, config in built_daemons(release):
        volumes = {path: volume for path, volume in config.volumes.items() if isinstance(volume, DataVolume)}
        yield from _mount_notices(project, name, volumes, existing)
        yield from _before_deploy_notices(project, release, name, volumes)
        before = ((current.get("daemons") or {}).get(name) or {}).get(SEEDS) or {}
        for path, volume in volumes.items():
            is_seeded = volume.seed and not (volume.ship or volume.subpath)
            if volume.name is None or not is_seeded or not (digest := _digest_below(root, config, path)):
                continue
            daemon.setdefault(SEEDS, {})[volume.name] = digest
            if before.get(volume.name, digest) != digest:
                yield (
                    f"{project.at('services', name)}: warning: the volume `{volume.name}` hides files in {path}"
                    f" that the new image of `{name}` has changed; copy them there when the service starts, or mount no"
                    " volume over them"
                )


def built_daemons(release: Release) -> Iterator[tuple[str, dict[str, Any], Path, ContainerConfig]]:
    """Yield the name, entry, image directory and config of each daemon whose image this release has built."""
    return _built(release, release.metadata["daemons"])


def _built(release: Release, entries: Mapping[str, Any]) -> Iterator[tuple[str, dict[str, Any], Path, ContainerConfig]]:
    for name, entry in entries.items():
        root = release.root_of(entry["image"])
        if root is not None:
            yield name, entry, root, release.read_config(root, entry["config"]).value


def _job_notices(project: Project, release: Release) -> Iterator[str]:
    """Yield a warning for each anonymous volume of a scheduled job."""
    declared = (release.metadata.get("role") or {}).get("commands") or {}
    entries = release.metadata.get("commands") or {}
    jobs = {name: entry for name, entry in entries.items() if "schedule" in declared.get(name, ())}
    for name, _, _, config in _built(release, jobs):
        for path, volume in config.volumes.items():
            if isinstance(volume, DataVolume) and volume.name is None:
                yield (
                    f"{project.at('services', name)}: warning: {name}: volume `{path}` is anonymous: its data is lost"
                    f" after each run; to keep it, add `{name}-data:{path}` to `volumes`, and declare that volume;"
                    f" if it holds no data, add `x-manor: {{ {KEEP_IMAGE_VOLUMES}: false }}`"
                )


def _before_deploy_notices(
    project: Project, release: Release, name: str, volumes: Mapping[str, DataVolume]
) -> Iterator[str]:
    """Yield a warning for each volume that a service only now takes over, and that its command therefore lacks."""
    command = (release.metadata.get("commands") or {}).get(f"{name}-before-deploy")
    for path, volume in volumes.items():
        if command is not None and volume.adopts and volume.name not in command.get("named_volumes", ()):
            yield (
                f"{project.at('services', name)}: warning: {name}: in this deployment, `before-deploy` does not see"
                f" the data in {path}; if it needs that, run `manor deploy` once more"
            )


def _mount_notices(
    project: Project, name: str, volumes: Mapping[str, DataVolume], existing: Collection[str]
) -> Iterator[str]:
    at = project.at("services", name)
    for path, volume in volumes.items():
        if volume.name is None:
            yield (
                f"{at}: warning: {name}: volume `{path}` is anonymous: its data is lost when the instance is replaced"
                f" or moved; to keep it, add `{name}-data:{path}` to `volumes`, and declare that volume"
            )
        elif volume.adopts and volume.name not in existing:
            yield (
                f"{at}: {name}: {path} is kept in the volume `{volume.name}`, which ties the service to one node;"
                f" if it holds no data, add `x-manor: {{ {KEEP_IMAGE_VOLUMES}: false }}`"
            )


def _digest_below(root: Path, config: ContainerConfig, mount_point: str) -> str | None:
    """Hash the image's files that a volume covers. None if there are none."""
    from manor.delivery.manifest import read_cached_hashes

    prefix = os.fsencode(mount_point[1:] + "/")
    hidden = {os.fsencode(path[1:]) for path in config.hidden_files}
    files: dict[bytes, str] = {}
    for layer in (*shared_layers(root).values(), root):
        deletions = read_layer_file(layer)
        files = {path: digest for path, digest in files.items() if not deletions.hides(path)}
        files |= {path: digest for path, (_, _, digest) in read_cached_hashes(layer.parent / "files", prefix).items()}
    covered = sorted((path, digest) for path, digest in files.items() if path not in hidden)
    return hashlib.sha256(repr(covered).encode()).hexdigest()[:16] if covered else None
