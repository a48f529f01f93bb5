"""Damage to a replicated volume, and when its data may be given up.

Damage is what a node has observed in the image while Ceph responded. A failure to attach is not: the image may be
locked by a node that still serves it.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import IntEnum

from manor.model.volumes.replication import StorageReport


class Damage(IntEnum):
    """A kind of damage to a volume's RBD image.

    Reported as a plain number, so that a new kind cannot make a leader discard the report.
    """

    IMAGE_MISSING = 1
    FILE_SYSTEM = 2  # e2fsck cannot repair it unattended
    INCOMPLETE = 3  # the file system lacks the mark of a finished copy


def why_not_abandon(key: str, image: str, reports: Mapping[str, StorageReport]) -> str | None:
    """Return why a volume must not be given up, by the live nodes' reports. None if it is damaged or Ceph is lost."""
    held = {host: report.held[image] for host, report in reports.items() if image in report.held}
    for host, volume in held.items():
        if volume.is_usable:
            return f"{key} is intact on {host}"
    ceph_works = any(report.pool is not None and not report.pool.error for report in reports.values())
    if ceph_works and not any(volume.damage for volume in held.values()):
        return f"no node has found damage in {key}, so nothing was changed; see `manor storage status`"
    return None
