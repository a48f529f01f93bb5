"""Give an update time for the starts of its services, whose checks and volumes are known only after the build."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from manor.delivery.releases import without_mounts
from manor.delivery.source import shared_layers
from manor.deployment.release import Release
from manor.lithos.formats.container import DataVolume
from manor.vagga.steps.image_probes import PROBE_SECONDS_MAX

CHECKS_AWAITED: Final = 2  # the first may come too early
STARTS_WITHIN_S: Final = 60  # apart from the waits for checks
_BASE_IMAGE: Final = "base_image"
_ADDED_TO_IMAGES: Final = (b"config/", b".manor/")


def extend_up_timeout(release: Release) -> None:
    """Raise `up-timeout` if the checks need longer. Their waits add up, because services may start one by one."""
    needed_s = float(STARTS_WITHIN_S)
    longest_period_s = 0.0
    for daemon in release.metadata["daemons"].values():
        root = release.root_of(daemon["image"])
        probe = None if root is None else release.read_config(root, daemon["config"]).value.readiness
        if probe is None or probe.timing != "docker":
            continue
        needed_s += CHECKS_AWAITED * (probe.start_interval if probe.start_period else probe.interval or 0)
        if probe.start_period < PROBE_SECONDS_MAX:  # the longest period only shortens the interval
            longest_period_s = max(longest_period_s, probe.start_period)
    update = release.metadata["role"]["update"]
    if needed_s + longest_period_s > float(update["up-timeout"]):
        update["up-timeout"] = str(round(needed_s + longest_period_s))


def limit_patience(release: Release) -> None:
    """Keep the time limit for services that only read their volumes: stopping those can damage nothing."""
    for daemon in (release.metadata.get("daemons") or {}).values():
        is_patient = isinstance(daemon, dict) and daemon.get("patient") is True
        if is_patient and (root := release.root_of(daemon["image"])) is not None:
            volumes = release.read_config(root, daemon["config"]).value.volumes.values()
            daemon["patient"] = any(isinstance(volume, DataVolume) and not volume.read_only for volume in volumes)


def record_base_images(release: Release, current: Mapping[str, Any]) -> None:
    """Record a digest of each patient daemon's base image.

    The scheduler needs it to tell a new image from a changed setting, which renames the image too.

    This alone makes no new release out of the running one, `current`.
    """
    daemons = release.metadata.get("daemons") or {}
    if without_mounts(release.metadata).get("daemons") == without_mounts(current).get("daemons"):
        return
    for daemon in daemons.values():
        is_patient = isinstance(daemon, dict) and daemon.get("patient") is True
        if is_patient and (root := release.root_of(daemon["image"])) is not None:
            daemon[_BASE_IMAGE] = _base_digest(root)


def _base_digest(root: Path) -> str:
    """Return a digest of an image without the files that manor adds.

    The names of layers stand for their content. Empty if the image has neither layers nor a list of its files.
    """
    from manor.delivery.manifest import read_cached_hashes

    parts = list(shared_layers(root))
    if not parts:
        files = sorted(read_cached_hashes(root.parent / "files").items())
        parts = [f"{path!r} {digest}" for path, (_, _, digest) in files if not path.startswith(_ADDED_TO_IMAGES)]
    return hashlib.sha256(" ".join(parts).encode()).hexdigest()[:16] if parts else ""
