"""Copy what a release has decided about its volumes to their pins, which outlive it."""

from __future__ import annotations

from msgspec.structs import replace

from manor.delivery.project_section import read_project_section
from manor.verwalter.scheduler.roles.role import RoleRound
from manor.volumes.pin import VolumePin


def record_mounts(role: RoleRound, pins: dict[str, VolumePin]) -> None:
    release = role.versions.usable.get(role.state.version or "")
    if release is None or release.project is None:
        return
    section = read_project_section(release.project)
    for record in section.mounts if section else ():
        key = f"{role.sandbox}/{record.volume}"
        if key in pins and pins[key].mount != record:
            pins[key] = replace(pins[key], mount=record)


def record_backup_exclusions(role: RoleRound, pins: dict[str, VolumePin]) -> None:
    for key, pin in pins.items():
        sandbox, _, name = key.partition("/")
        is_excluded = name in role.role.no_backup
        if sandbox == role.sandbox and pin.no_backup != is_excluded:
            pins[key] = replace(pin, no_backup=is_excluded)
