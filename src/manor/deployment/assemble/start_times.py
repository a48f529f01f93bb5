"""Give an update time for the starts of its services, whose checks and volumes are known only after the build."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from manor.delivery.releases import without_mounts
from manor.delivery.source import shared_layers
from manor.deployment.release import BuiltRelease, BuiltService
from manor.lithos.formats.container import DataVolume
from manor.model.release import ReleaseSpec

CHECKS_AWAITED: Final = 2  # the first may come too early
STARTS_WITHIN_S: Final = 60  # apart from the waits for checks
_ADDED_TO_IMAGES: Final = (b"config/", b".manor/")


def extend_up_timeout(release: BuiltRelease) -> BuiltRelease:
    """Raise `up-timeout` if the checks need longer. Their waits add up, because services may start one by one."""
    needed_s = float(STARTS_WITHIN_S)
    longest_period_s = 0.0
    for daemon in release.built(release.spec.daemons):
        probe = daemon.config.readiness
        if probe is None or probe.timing != "docker":
            continue
        needed_s += CHECKS_AWAITED * (probe.start_interval if probe.start_period else probe.interval or 0)
        longest_period_s = max(longest_period_s, probe.slow_start_s)
    needed_s += longest_period_s
    update = (release.spec.role or {})["update"]
    if needed_s <= float(update["up-timeout"]):
        return release
    return release.with_spec(release.spec.with_role(update={**update, "up-timeout": str(round(needed_s))}))


def limit_patience(release: BuiltRelease) -> BuiltRelease:
    """Keep the time limit for services that only read their volumes: stopping those can damage nothing."""
    changed = {}
    for name, daemon, _, config in _patient_daemons(release):
        writes = any(isinstance(volume, DataVolume) and not volume.read_only for volume in config.volumes.values())
        changed[name] = replace(daemon, patient=writes)
    return release.with_daemons(changed)


def record_base_images(release: BuiltRelease, current: ReleaseSpec) -> BuiltRelease:
    """Record a digest of each patient daemon's base image.

    The scheduler needs it to tell a new image from a changed setting, which renames the image too.

    This alone makes no new release out of the running one, `current`.
    """
    if without_mounts(release.metadata).get("daemons") == without_mounts(current.document).get("daemons"):
        return release
    patient = _patient_daemons(release)
    return release.with_daemons(
        {name: replace(daemon, base_image=_base_digest(root)) for name, daemon, root, _ in patient}
    )


def _patient_daemons(release: BuiltRelease) -> Iterator[BuiltService]:
    return release.built({name: daemon for name, daemon in release.spec.daemons.items() if daemon.patient})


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
