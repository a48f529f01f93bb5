"""What protects a volume. Whatever asks whether a volume has a backup reads `protection_of`. No I/O."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Container, Mapping
from enum import StrEnum
from typing import Final

from msgspec import Struct

from manor.model.responses import NodeInfo
from manor.volumes.pin import VolumePin


class ProtectionLevel(StrEnum):
    NONE = "none"
    SAME_DISK = "same disk"
    SAVED = "saved file"  # the cluster cannot tell whether that file still exists
    SECOND_NODE = "second node"
    OFF_SITE = "off-site"
    CONTINUOUS = "continuous"


_LOSSES: Final = {
    ProtectionLevel.NONE: "all of {} (no backup yet)",
    ProtectionLevel.SAME_DISK: "all of {} (backed up only to that disk)",
    ProtectionLevel.SAVED: "the writes to {} since `manor volumes save`",
    ProtectionLevel.SECOND_NODE: "the writes to {} since the last backup",
    ProtectionLevel.OFF_SITE: "the writes to {} since the last backup",
}


class Protection(Struct, frozen=True, kw_only=True):
    level: ProtectionLevel = ProtectionLevel.NONE  # of its best backup
    can_restore: bool = False  # `manor backup restore` can reach one of its backups

    # The time of its newest full backup that is not on a dead node. A continuous backup does not count: its spans
    # expire, depend on every one of their parts, and are no longer checked once the volume is lost.
    full_backup_ts: int | None = None


def find_live_nodes(nodes: Mapping[str, NodeInfo]) -> set[str]:
    """Return the nodes whose copies count: also those that have only been silent for a moment."""
    return {host for host, node in nodes.items() if node.state != "dead"}


def protection_of(pin: VolumePin, live_nodes: Container[str], *, is_lost: bool = False) -> Protection:
    """Return what protects a volume now. `is_lost`: it is known to be gone, even if its node is alive."""
    spans = pin.continuous.spans if pin.continuous else ()
    # Spans are listed by name, so they may be those of a volume that was deleted.
    ends = [span.until for span in spans if span.until is None or span.until >= pin.created_ts]
    is_in_repository = pin.off_site is not None or bool(ends)
    is_off_site = is_in_repository and not pin.is_repository_local
    is_repository_up = pin.host in live_nodes or not pin.is_repository_local
    is_restorable = bool(ends) or (pin.off_site is not None and not pin.off_site.is_manual)
    stored = [(host, backup.ts) for backup in pin.backups for host in backup.hosts if host in live_nodes]
    reached = {
        ProtectionLevel.CONTINUOUS: is_off_site and None in ends and pin.host in live_nodes and not is_lost,
        ProtectionLevel.OFF_SITE: is_off_site,
        ProtectionLevel.SECOND_NODE: any(host != pin.host for host, _ in stored),
        ProtectionLevel.SAVED: pin.saved is not None,
        ProtectionLevel.SAME_DISK: is_in_repository or any(pin.host in backup.hosts for backup in pin.backups),
    }
    full_backups = [ts for _, ts in stored]
    if pin.off_site is not None and is_repository_up:
        full_backups.append(pin.off_site.ts)
    if pin.saved is not None:
        full_backups.append(pin.saved.ts)
    return Protection(
        level=next((level for level in reached if reached[level]), ProtectionLevel.NONE),
        can_restore=bool(stored) or (is_restorable and is_repository_up),
        full_backup_ts=max(full_backups, default=None),
    )


def describe_disk_loss(pins: Mapping[str, VolumePin | None], live_nodes: Container[str]) -> str:
    """Return one line for volumes by name, or nothing if there are none. One that is yet to be created has no pin."""
    names_by_loss = defaultdict[str, list[str]](list)
    for name, pin in sorted(pins.items()):
        names_by_loss[_loss_of(pin, live_nodes)].append(f"`{name}`")
    losses = [loss.format(", ".join(names)) for loss, names in names_by_loss.items()]
    return f"a lost disk costs {'; '.join(losses)}" if losses else ""


def _loss_of(pin: VolumePin | None, live_nodes: Container[str]) -> str:
    """Return a phrase with `{}` in place of the volume."""
    level = ProtectionLevel.NONE if pin is None else protection_of(pin, live_nodes).level
    if pin is None or pin.continuous is None or level is not ProtectionLevel.CONTINUOUS:
        return _LOSSES[level]
    if not pin.continuous.is_wal:
        return f"about {pin.continuous.every_s // 60} minutes of writes to {{}}"
    return "seconds of writes to {}" if pin.continuous.has_second_node else "about a minute of writes to {}"
