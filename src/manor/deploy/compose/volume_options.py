"""Translate `replicated` and `size` in the `x-manor` of volumes into the options of the role."""

from __future__ import annotations

from typing import Any, Final

from manor.deploy.compose.mounts import volume_name
from manor.deploy.compose.parser.model import Diagnostics, Project
from manor.deploy.compose.parser.short_syntax import parse_boolean, parse_bytes
from manor.model.declaration import VolumeOptions
from manor.model.volumes.replication import SIZE_MAX, SIZE_MIN

_MIB: Final = 1 << 20


def declare_replication(project: Project, diagnostics: Diagnostics) -> dict[str, VolumeOptions]:
    """Return the role's `volumes`. One that no service mounts is left out."""
    declared = {}
    for key, volume in project.spec.volumes.items():
        options = volume.extension if isinstance(volume.extension, dict) else {}
        if not options.keys() & {"replicated", "size"}:
            continue
        option = "replicated" if "replicated" in options else "size"
        mounting = [
            service
            for service in project.spec.services.values()
            if any(mount.source == key for mount in service.volumes)
        ]
        try:
            if "replicated" not in options:
                raise ValueError("only a replicated volume has a `size`; add `replicated: true`")
            is_replicated = parse_boolean(str(options["replicated"]))
            if is_replicated and any(service.deploy.mode == "global" for service in mounting):
                raise ValueError(
                    "one node at a time mounts a replicated volume; remove `mode: global` from its service"
                )
            option = "size"
            size = _parse_size(options["size"]) if "size" in options else None
        except ValueError as error:
            diagnostics.error(project.at("volumes", key, "x-manor", option), str(error))
            continue
        if mounting:
            declared[volume_name(project, key)] = VolumeOptions(replicated=is_replicated, size=size)
    return declared


def _parse_size(value: Any) -> int:
    size = int(parse_bytes(str(value))) // _MIB * _MIB
    if not SIZE_MIN <= size <= SIZE_MAX:
        raise ValueError(f"a replicated volume has {SIZE_MIN >> 20}m to {SIZE_MAX >> 40}t; write for example `20g`")
    return size
