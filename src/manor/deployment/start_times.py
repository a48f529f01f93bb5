"""Give an update time for the starts of its services, whose checks and volumes are known only after the build."""

from __future__ import annotations

from typing import Final

from manor.deployment.release import Release
from manor.lithos.formats.container import DataVolume
from manor.vagga.steps.image_probes import PROBE_SECONDS_MAX

CHECKS_AWAITED: Final = 2  # the first may come too early
STARTS_WITHIN_S: Final = 60  # apart from the waits for checks


def extend_up_timeout(release: Release) -> None:
    """Raise `up-timeout` if the checks need longer. Their waits add up, because services may start one by one."""
    needed_s, longest_period_s = float(STARTS_WITHIN_S), 0.0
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
