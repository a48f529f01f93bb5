"""What a deployment says about a Compose project's volumes once the images are built and their VOLUMEs are known."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from manor.compose.mounts import KEEP_IMAGE_VOLUMES
from manor.compose.parser.model import Project
from manor.delivery.manifest import read_cached_hashes
from manor.deployment.release import Release
from manor.lithos.formats.container import DataVolume
from manor.lithos.process_config import ContainerConfig, read_container

SEEDS: Final = "seeds"  # of a daemon in a release: volume -> digest of the image's files at its mount point


def review_volumes(
    project: Project,
    release: Release,
    current: Mapping[str, Any],
    existing: Collection[str],
    *,
    own_sandbox: bool = False,
) -> Iterator[str]:
    """Yield notices, and record in the release what the next deployment compares. `current` is the running release.

    In the default sandbox, lithos' own checks report the anonymous volumes.
    """
    known = _mounted(current)
    for name, daemon in release.metadata["daemons"].items():
        root = release.root_of(daemon["image"])
        if root is None:
            continue
        config, at = read_container(root, daemon["config"]).value, project.at("services", name)
        before = ((current.get("daemons") or {}).get(name) or {}).get(SEEDS) or {}
        for path, volume in config.volumes.items():
            if own_sandbox and isinstance(volume, DataVolume) and volume.name is None:
                remedy = "to keep it, mount a named volume there"
                yield f"{at}: warning: {name}: {path} is lost when an instance is replaced or moved; {remedy}"
            if isinstance(volume, DataVolume) and volume.ship and not volume.read_only and volume.name not in known:
                yield (
                    f"{at}: {name}: {path} is writable. Its first write creates the volume `{volume.name}`,"
                    " which ties the service to one node; `:ro` prevents that"
                )
            if not isinstance(volume, DataVolume) or volume.name is None or volume.ship:
                continue
            if volume.adopts and volume.name not in existing:
                yield (
                    f"{at}: {name}: {path} is kept in the volume `{volume.name}`, which ties the service to one node;"
                    f" if it holds no data, add `x-manor: {{ {KEEP_IMAGE_VOLUMES}: false }}`"
                )
            if not volume.seed or volume.subpath or not (digest := _digest_below(root, config, path)):
                continue
            daemon.setdefault(SEEDS, {})[volume.name] = digest
            if before.get(volume.name, digest) != digest:
                yield (
                    f"{at}: warning: the volume `{volume.name}` hides files in {path} that the new image of `{name}`"
                    " has changed; copy them there when the service starts, or mount no volume over them"
                )
    for unused in sorted((known - _mounted(release.metadata)).intersection(existing)):
        yield f"{project.name}: warning: no service mounts the volume `{unused}` any more; its data is kept"


def _digest_below(root: Path, config: ContainerConfig, mount_point: str) -> str | None:
    """Hash the image's files that a volume covers. None if there are none."""
    prefix, hidden = os.fsencode(mount_point[1:] + "/"), {os.fsencode(path[1:]) for path in config.hidden_files}
    files = read_cached_hashes(root.parent / "files").items()
    covered = sorted((path, digest) for path, (_, _, digest) in files if path.startswith(prefix) and path not in hidden)
    return hashlib.sha256(repr(covered).encode()).hexdigest()[:16] if covered else None


def _mounted(release: Mapping[str, Any]) -> set[str]:
    processes = [*(release.get("daemons") or {}).values(), *(release.get("commands") or {}).values()]
    return {name for one in processes for kind in ("named_volumes", "shipped_volumes") for name in one.get(kind, ())}
