"""Copy what a release has decided about its volumes to their pins, which outlive it."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from manor.model.rules.role import RoleRound
from manor.model.rules.volume_groups import setups_of
from manor.model.volumes.node_copies import shared_name
from manor.model.volumes.pin import VolumePin


def record_mounts(role: RoleRound, pins: dict[str, VolumePin]) -> None:
    release = role.releases.usable.get(role.state.version or "")
    if release is None:
        return
    for record in release.mounts:
        key = f"{role.sandbox}/{record.volume}"
        if key in pins and pins[key].mount != record:
            pins[key] = replace(pins[key], mount=record)


def record_backup_exclusions(roles: Iterable[RoleRound], pins: dict[str, VolumePin]) -> None:
    """Flag the volumes that any role excludes. One that no role mounts or lists keeps its flag."""
    excluded = set[str]()
    mounted = set[str]()
    for role in roles:
        excluded.update(f"{role.sandbox}/{name}" for name in role.declaration.no_backup)
        for _, setup in setups_of(role):
            mounted.update(f"{role.sandbox}/{name}" for name in (*setup.volumes, *setup.shipped_volumes))
    declared = excluded | mounted
    for key in [key for key in pins if shared_name(key) in declared]:
        is_excluded = shared_name(key) in excluded
        if pins[key].no_backup != is_excluded:
            pins[key] = replace(pins[key], no_backup=is_excluded)
