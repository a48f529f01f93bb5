"""Say how much of its volumes a node's lost disk would take with it. No I/O."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping

from manor.volumes.pin import VolumePin


def describe_loss(pins: Mapping[str, VolumePin | None]) -> str:
    """Return one line for volumes by name, or nothing if there are none. One that is yet to be created has no pin."""
    names_by_loss = defaultdict[str, list[str]](list)
    for name, pin in sorted(pins.items()):
        names_by_loss[_loss_of(pin)].append(f"`{name}`")
    losses = [loss.format(", ".join(names)) for loss, names in names_by_loss.items()]
    return f"a lost disk costs {'; '.join(losses)}" if losses else ""


def _loss_of(pin: VolumePin | None) -> str:
    """Return a phrase with `{}` in place of the volume."""
    if pin is None:
        return "all of {} (no backup yet)"
    continuous = pin.continuous
    if continuous is not None and continuous.is_current and not pin.is_repository_local:
        if not continuous.is_wal:
            return f"about {continuous.every_s // 60} minutes of writes to {{}}"
        return "seconds of writes to {}" if continuous.has_second_node else "about a minute of writes to {}"
    if pin.has_off_site_backup or any(host != pin.host for backup in pin.backups for host in backup.hosts):
        return "the writes to {} since the last backup"
    if pin.is_repository_local or pin.backups:
        return "all of {} (backed up only to that disk)"
    return "all of {} (no backup yet)"
