"""What a deployment says about a Compose project's volumes: before the build, and what only the build reveals."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from manor.compose.compiler import NativeProject
from manor.compose.mounts import KEEP_IMAGE_VOLUMES
from manor.compose.parser.model import Project
from manor.delivery.layers import read_layer_file
from manor.delivery.source import shared_layers
from manor.deployment.formats import FORMAT_KEY
from manor.deployment.release import Release
from manor.lithos.formats.container import DataVolume
from manor.lithos.process_config import ContainerConfig
from manor.vagga.steps.image_config import is_image_volume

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
    known = _mounted(current)
    for name in filter(expected.__contains__, native.release["daemons"]):
        yield from _mount_notices(project, name, expected[name], existing)
    mounted = {volume.name for volumes in expected.values() for volume in volumes.values()} | _mounted(native.release)
    for unused in sorted(known.intersection(existing) - mounted):
        if not any(is_image_volume(unused, service) for service in expected):
            yield _unused_notice(project, unused)


def review_volumes(
    project: Project, release: Release, current: Mapping[str, Any], existing: Collection[str]
) -> Iterator[str]:
    """Yield notices, and record in the release what the next deployment compares. `current` is the running release."""
    known = _mounted(current)
    for name, daemon, root, config in _daemons(release):
        volumes = {path: volume for path, volume in config.volumes.items() if isinstance(volume, DataVolume)}
        yield from _mount_notices(project, name, volumes, existing)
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
    for unused in sorted((known - _mounted(release.metadata)).intersection(existing)):
        yield _unused_notice(project, unused)


def adopted_volumes(release: Release, current: Mapping[str, Any]) -> set[str]:
    """Return the new volumes that take over an anonymous one of the running release, and so do not start empty."""
    adopted: set[str] = set()
    for name, daemon, _, config in _daemons(release):
        if takes_over_volumes(name, daemon.get("named_volumes", ()), current):
            volumes = (volume for volume in config.volumes.values() if isinstance(volume, DataVolume))
            adopted.update(volume.name for volume in volumes if volume.adopts and volume.name)
    return adopted


def takes_over_volumes(daemon: str, named: Iterable[str], current: Mapping[str, Any]) -> bool:
    """Whether the daemon runs with anonymous VOLUMEs. One that drops a named volume may have had that instead."""
    running = (current.get("daemons") or {}).get(daemon)
    return running is not None and FORMAT_KEY not in current and set(running.get("named_volumes", ())) <= set(named)


def _daemons(release: Release) -> Iterator[tuple[str, dict[str, Any], Path, ContainerConfig]]:
    for name, daemon in release.metadata["daemons"].items():
        if (root := release.root_of(daemon["image"])) is not None:
            yield name, daemon, root, release.read_config(root, daemon["config"]).value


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


def _unused_notice(project: Project, volume: str) -> str:
    return f"{project.name}: warning: no service mounts the volume `{volume}` any more; its data is kept"


def _digest_below(root: Path, config: ContainerConfig, mount_point: str) -> str | None:
    """Hash the image's files that a volume covers. None if there are none."""
    from manor.delivery.manifest import read_cached_hashes

    prefix, hidden = os.fsencode(mount_point[1:] + "/"), {os.fsencode(path[1:]) for path in config.hidden_files}
    files: dict[bytes, str] = {}
    for layer in (*shared_layers(root).values(), root):
        deletions = read_layer_file(layer)
        files = {path: digest for path, digest in files.items() if not deletions.hides(path)}
        files |= {path: digest for path, (_, _, digest) in read_cached_hashes(layer.parent / "files", prefix).items()}
    covered = sorted((path, digest) for path, digest in files.items() if path not in hidden)
    return hashlib.sha256(repr(covered).encode()).hexdigest()[:16] if covered else None


def _mounted(release: Mapping[str, Any]) -> set[str]:
    processes = [*(release.get("daemons") or {}).values(), *(release.get("commands") or {}).values()]
    return {name for one in processes for kind in ("named_volumes", "shipped_volumes") for name in one.get(kind, ())}
