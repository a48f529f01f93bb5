"""The released ways to ask whether a volume has a backup."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from manor.model.views.protection import ProtectionLevel, describe_disk_loss, protection_of
from manor.volumes.pin import ContinuousBackup, VolumePin

INCREMENT_OVERDUE_MS: Final = 900_000


def describe_loss(pins: Mapping[str, VolumePin | None]) -> str:
    """Return `describe_disk_loss` as if all nodes were alive."""
    hosts = {pin.host for pin in pins.values() if pin}
    hosts.update(host for pin in pins.values() if pin for backup in pin.backups for host in backup.hosts)
    return describe_disk_loss(pins, hosts)


def _has_off_site_backup(self: VolumePin) -> bool:
    return protection_of(self, ()).level is ProtectionLevel.OFF_SITE


def _is_current(self: ContinuousBackup) -> bool:
    return any(span.until is None for span in self.spans)


has_off_site_backup = property(_has_off_site_backup)
is_current = property(_is_current)
