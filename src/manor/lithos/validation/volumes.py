"""Resolve volumes to host directories and owners.

`!Readonly` and `!Persistent` name a virtual path, which the longest matching key of the sandbox's `readonly-paths` or
`writable-paths` maps to the host. A `!Volume` is a directory in its `volumes-dir`.
"""

from __future__ import annotations

from collections.abc import Mapping
from urllib.parse import quote

from msgspec.structs import replace

from manor.host.kernel.id_map import IdNotMapped, to_outside
from manor.host.lithos_files.container import (
    ContainerConfig,
    DataVolume,
    ImagePath,
    Persistent,
    Readonly,
    RootDir,
    SecretFile,
    Statedir,
    Volume,
)
from manor.host.lithos_files.field_types import InstanceName, is_below, normal
from manor.host.lithos_files.sandbox import SandboxConfig
from manor.lithos.validation.results import (
    AnonymousVolume,
    ConfigIssue,
    HostPath,
    Identity,
    PlannedVolume,
    SourceFile,
    container,
)


def with_own_volumes(config: ContainerConfig, name: InstanceName) -> ContainerConfig:
    """Return the config with this instance's volumes as the `name`s, before the other replicas'. A command is first."""
    own = {}
    for path, volume in config.volumes.items():
        if isinstance(volume, DataVolume) and volume.name and volume.replica_names and not name.is_command:
            index = name.index % len(volume.names)
            first, *others = volume.names[index:] + volume.names[:index]
            own[path] = replace(volume, name=first, replica_names=tuple(others))
    return replace(config, volumes={**config.volumes, **own}) if own else config


def planned_volumes(
    config: ContainerConfig, limits: SandboxConfig, who: Identity, name: InstanceName | None = None
) -> tuple[tuple[PlannedVolume, ...], list[ConfigIssue]]:
    """Return all volumes in order of mounting, shorter mount points first."""
    planned: list[PlannedVolume] = []
    findings: list[ConfigIssue] = []
    for key, volume in sorted(config.volumes.items(), key=lambda item: (len(normal(item[0])), item[0])):
        host = None
        if isinstance(volume, Readonly | Persistent):
            host = host_part(volume, limits)
            if host is None:
                options = "`readonly-paths` or `writable-paths`" if isinstance(volume, Readonly) else "`writable-paths`"
                table = "readonly-paths" if isinstance(volume, Readonly) else "writable-paths"
                line = f"{table}: {{ {volume.path}: HOST_DIRECTORY }}"
                text = f"volume `{key}`: `{volume.path}` is not in {options} of the sandbox; add it: `{line}`"
                findings.append(container(("volumes", key), text))
                continue
        elif isinstance(volume, SecretFile | ImagePath | RootDir) and not limits.own_ids:
            text = f"volume `{key}`: `!{type(volume).__name__}` needs `own-ids: true` in the sandbox; add it"
            findings.append(container(("volumes", key), text))
        elif isinstance(volume, DataVolume):
            if volume.name is None and name is not None and name.is_command and config.writable_root:
                continue  # nothing of a command outlives its run, so the writable root serves
            if not limits.own_ids or limits.volumes_dir is None:
                text = f"volume `{key}`: `!Volume` needs `own-ids: true` and `volumes-dir` in the sandbox; add them"
                findings.append(container(("volumes", key), text))
                continue
            host = HostPath(base=limits.volumes_dir, beneath=volume.name or anonymous_path(name, key))
            if volume.name is None:
                line = f"volumes: {{ {key}: !Volume {{ name: data }} }}"
                text = f"{AnonymousVolume.cause(key)}; to keep it, add `{line}`"
                findings.append(AnonymousVolume(SourceFile.CONTAINER, ("volumes", key), text, warning=True))
        owner, owner_findings = _owner(key, volume, who)
        findings += owner_findings
        planned.append(PlannedVolume(mount_point=normal(key), volume=volume, host=host, owner=owner))
    return tuple(planned), findings


def anonymous_path(name: InstanceName | None, mount_point: str) -> str:
    assert name is not None, "an anonymous volume belongs to an instance"
    owner = name.process if name.is_command else f"{name.process}.{name.index}"
    return f".anonymous/{owner}/{quote(normal(mount_point), safe='')}"


def host_part(volume: Readonly | Persistent, limits: SandboxConfig) -> HostPath | None:
    """Map a volume's virtual path to the host, or return None if the sandbox does not offer it."""
    tables = [limits.writable_paths]
    if isinstance(volume, Readonly):
        tables.insert(0, limits.readonly_paths)
    for table in tables:
        if (found := _longest_prefix(table, normal(volume.path))) is not None:
            return _below_what_is_writable(found, limits)
    return None


def _below_what_is_writable(part: HostPath, limits: SandboxConfig) -> HostPath:
    """Move the trusted base up to the outermost writable path, below which a container could plant symlinks."""
    path = normal(part.base)
    above = [base for base in map(normal, limits.writable_paths.values()) if is_below(path, base)]
    base = min(above, key=len, default=path)
    return HostPath(base=base, beneath=f"{path.removeprefix(base)}/{part.beneath}".strip("/"))


def _longest_prefix(table: Mapping[str, str], path: str) -> HostPath | None:
    best: tuple[str, str] | None = None
    for key, base in table.items():
        prefix = normal(key)
        if is_below(path, prefix) and (best is None or len(prefix) > len(best[0])):
            best = (prefix, base)
    if best is None:
        return None
    return HostPath(base=best[1], beneath=path.removeprefix(best[0]).strip("/"))


def volume_above(planned: tuple[PlannedVolume, ...], path: str, *, or_at: bool = False) -> PlannedVolume | None:
    """Return the innermost volume mounted above a path or, with `or_at`, exactly at it."""
    found = [
        volume for volume in planned if is_below(path, volume.mount_point) and (or_at or volume.mount_point != path)
    ]
    return max(found, key=lambda volume: len(volume.mount_point), default=None)


def _owner(key: str, volume: Volume, who: Identity) -> tuple[tuple[int, int], list[ConfigIssue]]:
    """Map a volume's owner to host ids. An unmapped 0 becomes the host's root, which the container cannot act as."""
    findings: list[ConfigIssue] = []
    if not isinstance(volume, Persistent | Statedir | SecretFile):
        return who.on_host, findings
    found = []
    user, group = who.uid if volume.user is None else volume.user, who.gid if volume.group is None else volume.group
    for option, number, id_map in (("user", user, who.uid_map), ("group", group, who.gid_map)):
        try:
            found.append(to_outside(id_map, number) if id_map else number)
        except IdNotMapped:
            found.append(0)
            if number != 0:
                text = f"{option} {number} is not mapped by the sandbox's id map; use one that is"
                findings.append(container(("volumes", key, option), text))
    return (found[0], found[1]), findings
