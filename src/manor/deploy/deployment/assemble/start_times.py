"""Give an update time for the starts of its services, whose checks and volumes are known only after the build."""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import Final

from manor.deploy.deployment.file_times import mounted_layers
from manor.deploy.deployment.release import BuiltRelease, BuiltService
from manor.host.lithos_files.container import DataVolume
from manor.image_delivery.source import shared_layers

CHECKS_AWAITED: Final = 2  # the first may come too early
STARTS_WITHIN_S: Final = 60  # apart from the waits for checks
_ADDED_TO_IMAGES: Final = (b"config/", b".manor/")


def up_timeout(release: BuiltRelease) -> str:
    """Return `up-timeout`, raised if the checks need longer. Their waits add up, as services may start one by one."""
    needed_s = float(STARTS_WITHIN_S)
    longest_period_s = 0.0
    for daemon in release.built(release.spec.daemons):
        probe = daemon.config.readiness
        if probe is None or probe.timing != "docker":
            continue
        needed_s += CHECKS_AWAITED * (probe.start_interval if probe.start_period else probe.interval or 0)
        longest_period_s = max(longest_period_s, probe.slow_start_s)
    needed_s += longest_period_s
    written: str = release.spec.update_options["up-timeout"]
    return written if needed_s <= float(written) else str(round(needed_s))


def may_start_slowly(service: BuiltService) -> bool | None:
    """Return a daemon's `patient`. One that only reads its volumes keeps the time limit: a stop can damage nothing."""
    volumes = service.config.volumes.values()
    return service.record.patient and any(isinstance(volume, DataVolume) and not volume.read_only for volume in volumes)


def base_digest(root: Path) -> str:
    """Return a digest of an image without the files that manor adds.

    The names of layers stand for their content. Empty if the image has neither layers nor a list of its files.
    """
    from manor.image_delivery.manifest import read_cached_hashes

    mounted = mounted_layers(root)
    parts = [name for name in shared_layers(root) if name not in mounted]
    if not parts:
        files = sorted(read_cached_hashes(root.parent / "files").items())
        parts = [f"{path!r} {digest}" for path, (_, _, digest) in files if not path.startswith(_ADDED_TO_IMAGES)]
    return hashlib.sha256(" ".join(parts).encode()).hexdigest()[:16] if parts else ""
